# shellcheck shell=bash
# Runs the examples of cli/docs/run/install.md that need no build or container.

# shellcheck source=cli/tests/programs/manual/package.sh
source "$CLONE/cli/tests/programs/manual/package.sh"

elsewhere cargo.1 .ci/deep

HOME=$PWD/home run cargo.2
test -s home/.cargo/share/man/man1/cairnlog-serve.1
# shellcheck source=/dev/null
source home/.local/share/bash-completion/completions/cairnlog
complete -p cairnlog

# .ci/install runs the equivalent commands with apt-get and Podman.
elsewhere debian-package .ci/install
elsewhere containers .ci/install

# The first steps after an installation of the package.
on 1
systemctl start cairnlog
eventually compacts
echo first | cairnlog append --server 127.0.0.1:7400
equal "$(cairnlog read --server 127.0.0.1:7400)" first
systemctl stop cairnlog

# An archive with the name and layout of cli/packaging/archive. It links to the program, because compressing that takes long.
version=$(cairnlog --version | cut -d ' ' -f 2)
name=cairnlog-$version-$(uname -m)-unknown-linux-gnu
mkdir -p "$name/bin" local/bin
ln -s "$PROGRAM" "$name/bin/cairnlog"
tar --create --gzip --file "$name.tar.gz" "$name"
sha256sum "$name.tar.gz" >SHA256SUMS
echo "$(printf '%064d' 0)  cairnlog-$version-another-machine.tar.gz" >>SHA256SUMS
chmod 775 local/bin
mount --bind local /usr/local
# The script already runs as root.
sudo() { "$@"; }
run archive
umount /usr/local
equal "$(local/bin/cairnlog --version)" "$(cairnlog --version)"
equal "$(stat --format %a local/bin)" 775
