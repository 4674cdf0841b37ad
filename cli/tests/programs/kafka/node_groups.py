"""Runs node-groups.mjs with each Node.js library, and kills the leader when both wait for that.

The folder must contain that script and its `node_modules`.
"""

import subprocess

import history

LIBRARIES = ["kafkajs", "platformatic"]


def main() -> None:
    options = history.common_parser(__doc__).parse_args()
    with history.running(options) as (cluster, _):
        command = ["node", options.folder / "node-groups.mjs", history.addresses()]
        programs = [
            history.spawn([*command, library], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            for library in LIBRARIES
        ]
        for program in programs:
            assert program.stdout.readline() == b"kill the leader\n", program.args
        leader = cluster.nodes[history.leader(1)]
        leader.kill()
        leader.wait()
        for program in programs:
            program.stdin.close()
        for program in programs:
            assert program.wait(2 * history.TIMEOUT) == 0, program.args
    print("passed")


main()
