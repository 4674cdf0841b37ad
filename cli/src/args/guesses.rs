//! The words that users know from other tools, each with the tip that a usage error gives for it.
//!
//! A word that means exactly the same as a command is an alias of that command instead.

use clap::Command;

use Guess::{Anywhere, In};

/// The guessed words of a row are separated by spaces.
enum Guess {
    /// The words, and the verb or flag that they mean in every command that has it.
    Anywhere(&'static str, &'static str),
    /// The commands, separated by commas, the words, and the tip.
    In(&'static str, &'static str, &'static str),
}

pub(super) const WRITING: &str =
    "use 'echo TEXT | cairnlog append --topic NAME', or '--stream NAME'";
const READING: &str = "use 'cairnlog read --topic NAME', or '--stream NAME'";
const FOLLOWING: &str = "use 'cairnlog read --follow --topic NAME', or '--stream NAME'";
const CREATING: &str = "use 'cairnlog topic create' or 'cairnlog stream create'";
const LAG: &str = "use 'cairnlog group list' or 'cairnlog group describe GROUP'";
const SEEKING: &str = "use 'cairnlog group seek GROUP --to start', or another place";
const RETENTION: &str = "use 'cairnlog topic set TOPIC --keep-for 7d', or 'cairnlog stream set'";
const RESTORING: &str = "use 'cairnlog restore --topic NAME --from URL', or '--stream NAME'";
const DELETING: &str = "omit it: the command deletes unless you add '--dry-run'";
const STARTING: &str = "a read begins at the oldest record, unless you use '--since TIME', \
    '--last RECORDS' or '--stream NAME --from OFFSET'";
const ONE_PARTITION: &str = "use '--stream': partition 2 of the topic a.b is the stream a/b~2";
const IN_A_GROUP: &str = "use 'cairnlog work --topic NAME --consumer GROUP -- cat'";
const SETTINGS: &str = "edit the file of 'cairnlog serve --config FILE', and restart the server; \
    for a topic, use 'cairnlog topic set'";
const BACKUP_STATE: &str = "use 'cairnlog backup list --from URL' or 'cairnlog status'";
const NOUNS: &str = "cairnlog, topic, stream";

/// The first row that fits applies.
const GUESSES: &[Guess] = &[
    In(NOUNS, "produce producer publish pub send put write append", WRITING),
    In(NOUNS, "consume consumer cat fetch read", READING),
    In(NOUNS, "tail follow subscribe sub watch", FOLLOWING),
    In(NOUNS, "undelete undo restore recover", RESTORING),
    In(NOUNS, "retention alter", RETENTION),
    In("cairnlog, topic, stream, group", "lag offsets consumers consumer-groups", LAG),
    In(NOUNS, "reset reset-offsets rewind seek", SEEKING),
    In("cairnlog", "create create-topic", CREATING),
    In("cairnlog", "list ls describe set delete", "the noun comes first: 'cairnlog topic list'"),
    In("cairnlog", "cluster health info", "use 'cairnlog status'"),
    In("cairnlog", "node nodes brokers", "use 'cairnlog member list'"),
    In("cairnlog", "acl user", "use 'cairnlog token'"),
    In("cairnlog", "run start", "use 'cairnlog serve'"),
    In("cairnlog", "check", "use 'cairnlog verify'"),
    In("cairnlog", "version", "use 'cairnlog --version'"),
    In("backup", "status", BACKUP_STATE),
    In("backup", "create", "use 'cairnlog backup --to URL'"),
    In("backup", "restore", "use 'cairnlog restore --from URL'"),
    In("config", "set", SETTINGS),
    In("config", "get show list describe", "use 'cairnlog config --config FILE'"),
    In("token", "set", "use 'cairnlog token grant' or 'cairnlog token revoke'"),
    In("clients, fork", "list ls", "omit the verb: the command alone prints the list"),
    In("append", "--value --message --data", WRITING),
    In("append", "--create", "use 'cairnlog topic create TOPIC' first"),
    In("read", "--from-beginning --earliest --offset --from", STARTING),
    In("read", "--last --latest", "use '--last RECORDS', and '--follow' to wait for new ones"),
    In("read", "--partition --partitions", ONE_PARTITION),
    In("read", "--group --consumer", IN_A_GROUP),
    In("topic create", "--replicas --replication-factor", "omit it: every node has every topic"),
    In("topic set", "--partitions", "use 'cairnlog topic grow TOPIC --partitions COUNT'"),
    In("stream create", "--partitions", "use 'cairnlog topic create TOPIC --partitions COUNT'"),
    In("group seek", "--to-earliest --from-beginning earliest start", "use '--to start'"),
    In("group seek", "--to-latest latest end", "use '--to end'"),
    In("group seek", "--to-offset --offset --to-datetime", "use '--to OFFSET' or '--to TIME'"),
    Anywhere("add new make", "create"),
    Anywhere("describe info show get status", "describe"),
    Anywhere("describe info show get status ls", "list"),
    Anywhere("update edit modify config", "set"),
    Anywhere("rewind", "seek"),
    Anywhere("remove rm drop", "delete"),
    Anywhere("delete remove rm", "prune"),
    Anywhere("--bootstrap-server --brokers --broker -b --addr --address --host", "--server"),
    Anywhere("--data-dir --path", "--dir"),
    Anywhere("--retention --retention-ms --retain-seconds --max-age --ttl", "--keep-for DURATION"),
    Anywhere("--retention-bytes --retain-bytes --max-bytes", "--keep-bytes BYTES"),
    Anywhere("--add-config", "--set NAME=VALUE"),
    Anywhere("--compact", "--set cleanup.policy=compact"),
    Anywhere("--limit --max-messages -n", "--count"),
    Anywhere("--group", "--consumer"),
    Anywhere("--tail --watch", "--follow"),
    Anywhere("--execute --yes -y", "--confirm"),
    In("group seek", "--execute", "omit it: the group moves unless you add '--dry-run'"),
    In("topic delete, stream delete", "--confirm --execute --yes -y", DELETING),
    Anywhere("--json", "--format json"),
    Anywhere("--verbose", "--log-level debug"),
];

/// The tip for a `word` that `command` has refused. `name` is the command as it is typed.
pub(super) fn tip_for(word: &str, command: &Command, name: &str) -> Option<String> {
    let is_among = |words: &str| words.split(' ').any(|guess| guess == word);
    let path = name.strip_prefix("cairnlog ").unwrap_or(name);
    GUESSES.iter().find_map(|guess| match *guess {
        In(commands, words, tip) => {
            let is_here = commands.split(", ").any(|listed| listed == path);
            (is_here && is_among(words)).then(|| tip.to_owned())
        }
        Anywhere(words, _) if !is_among(words) || has_flag(command, word) => None,
        Anywhere(_, flag) if has_flag(command, flag) => Some(format!("use '{flag}'")),
        Anywhere(_, verb) => command.find_subcommand(verb).map(|_| format!("use '{name} {verb}'")),
    })
}

/// Whether the command accepts `flag`, which may include a value, as in `--format json`.
pub(super) fn has_flag(command: &Command, flag: &str) -> bool {
    let long = flag.split(' ').next().and_then(|flag| flag.strip_prefix("--"));
    long.is_some() && command.get_arguments().any(|arg| arg.get_long() == long)
}
