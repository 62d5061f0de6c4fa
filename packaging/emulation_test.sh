#!/bin/sh
# Tests the cross-compiled hardware package under qemu-user-static: its nodectl runs the demo, and then runs a node that
# signs with an emulated card through pcscd. The package is arm64 on an amd64 machine, and amd64 on an arm64 machine.
#
# Usage, as root: emulation_test.sh DIR, where DIR contains the output of make packages. make packages-check runs this.
set -eu

native=$(dpkg --print-architecture)
case $native in
amd64) foreign=arm64 qemu=qemu-aarch64 ;;
arm64) foreign=amd64 qemu=qemu-x86_64 ;;
*) echo "this test requires an amd64 or arm64 machine" >&2 && exit 1 ;;
esac

if [ "$1" != --in-namespaces ]; then
	command -v $qemu-static >/dev/null || { echo "$qemu-static is missing: install qemu-user-static" >&2 && exit 1; }
	work=$(mktemp -d)
	trap 'rm -rf "$work"' EXIT
	for arch in $native $foreign; do
		dpkg-deb --extract "$1"/keycustodian-hardware_*_$arch.deb "$work/$arch" ||
			{ echo "this test requires the hardware package for $arch: see the output of make packages" >&2 && exit 1; }
	done
	# The virtual reader listens on all interfaces, so it needs a private network. The user namespace keeps the
	# binfmt_misc handler away from the host, and the PID namespace ends all background processes.
	timeout 30m unshare --map-root-user --net --mount --pid --fork --kill-child --mount-proc "$0" --in-namespaces "$work"
	exit
fi

cd "$2"
umask 077
export HOME="$PWD" XDG_CONFIG_HOME="$PWD/config" XDG_STATE_HOME="$PWD/state" PATH="$PWD/$foreign/usr/bin:$PATH:/usr/sbin"
mount -t tmpfs none /run
mkdir /run/pcscd
ip link set lo up

# nodectl starts itself as a child process, so a wrapper is not enough: the kernel must start qemu. Debian's package
# usually arranges that. Otherwise register a handler for this user namespace alone, which requires Linux 6.7.
if ! nodectl version >/dev/null 2>&1; then
	mount -t binfmt_misc none /proc/sys/fs/binfmt_misc
	cat /usr/lib/binfmt.d/$qemu.conf >/proc/sys/fs/binfmt_misc/register
fi

# await repeats a command until it succeeds. The timeout above detects a hang.
await() {
	echo "waiting for: $*"
	until "$@" >/dev/null 2>&1; do sleep 1; done
}
card_is_visible() { [ -s serial ] && nodectl device list --local | grep -F "$(cat serial)"; }

echo "== The $foreign program runs the demo"
nodectl version | tee version
grep -q '^hardware drivers  *yes' version
grep -q '^wipes stack and heap  *yes' version
nodectl demo

echo "== The $foreign program signs with an emulated card"
pcscd --foreground --critical &
$native/usr/bin/nodectl device emulate --dir card >serial &
await card_is_visible
echo 135724681357 >pin
echo 1122aabb3344ccdd >so-pin
device="smartcard-hsm:serial=$(cat serial)?pin-source=file:$PWD/pin&so-pin-source=file:$PWD/so-pin"
nodectl device enroll --device "$device" --scratch --types ecdsa-p256 --out enrolment.json
nodectl device init --device "$device" --yes "$(cat serial)" # erases the temporary DKEK of the enrolment

# The card is the cluster's only device, so no other device can make the signature.
openssl rand -hex 32 >seal
nodectl run --name node-a --dir "$PWD/data" --listen 127.0.0.1:7400 --socket "$PWD/socket" \
	--seal-source "file:$PWD/seal" --device "$device&enrolment=$PWD/enrolment.json" --log-level warn &
await test -S socket
nodectl person new alice --no-passphrase
code=$(nodectl --addr "unix:$PWD/socket" node prepare --operator alice.person)
export NODECTL_CLUSTER=cluster.json NODECTL_KEY=alice.pem
nodectl cluster setup "$code" alice.person --yes
nodectl key create test --type ecdsa-p256
nodectl key public test >test.pub
echo "a message" >message
nodectl key sign test --in message --out message.sig
openssl dgst -sha256 -verify test.pub -signature message.sig message
