#!/bin/sh
# A node of the rig with its device. NAME, PEER and EDGE are its name and addresses; DEVICE is
# smartcard-hsm (emulated, behind pcscd), pkcs11 (SoftHSM2), soft, or mixed: two of each and one.
#
# /data is the node's data folder, and could be lost or stolen. /beside stands for what is not
# on that disk: the seal secret, the device with its PINs, and the node's socket. What is in
# /beside/bin goes before the image's own programs, to try another version on one node, and
# /beside/env may set NAME and PEER anew.
set -eu
umask 077
cd /beside
PATH=/beside/bin:$PATH
[ ! -e env ] || . ./env
[ -e seal ] || { head -c 32 /dev/urandom >seal.new && mv seal.new seal; }
rm -f socket ./*.pid # of processes before the start, whose numbers are others' now

case "$DEVICE" in
smartcard-hsm | pkcs11 | soft | mixed) ;;
*)
	echo "DEVICE is $DEVICE: want smartcard-hsm, pkcs11, soft or mixed" >&2
	exit 2
	;;
esac
# The DKEK is in the devices of the first start: with others the cluster would be without.
[ -s chosen ] || echo "$DEVICE" >chosen
chosen=$(cat chosen)
[ "$DEVICE" = "$chosen" ] || {
	echo "DEVICE is $DEVICE, and the rig began with $chosen: make rig-down first, or go on with make rig-up DEVICE=$chosen" >&2
	exit 2
}

# pins TOKEN makes a PIN and an SO-PIN, and says them as a URI does.
pins() {
	mkdir -p pins
	[ -e "pins/$1" ] || { tr -dc 1-9 </dev/urandom | head -c 12 >"pins/$1" && od -An -N8 -tx1 /dev/urandom | tr -d ' \n' >"pins/$1-so"; }
	echo "pin-source=file:/beside/pins/$1&so-pin-source=file:/beside/pins/$1-so"
}

case "$DEVICE $NAME" in
"mixed "[ab]) DEVICE=smartcard-hsm ;;
"mixed "[cd]) DEVICE=pkcs11 ;;
"mixed "*) DEVICE=soft ;;
esac
case "$DEVICE" in
smartcard-hsm)
	polkit=$(pcscd --help | grep -o -- --disable-polkit || :) # where it is built with that
	while :; do pcscd --foreground $polkit >/dev/null 2>&1 || sleep 0.5; done &
	for card in card scratch; do
		serial=$(card.sh plug $card)
		uri="smartcard-hsm:serial=$serial?$(pins $card)"
		# What does not come back into a card is not made there: it is tried once.
		if [ ! -e $card/ready ]; then
			nodectl device init --device "$uri" --label "keycustodian $card" --yes "$serial"
			if [ $card = card ]; then
				nodectl device enroll --device "$uri" --scratch --types "$TYPES" --out enrolment.json
				# node setup refuses a card with a DKEK, even the temporary one of the enrolment. A later card keeps it.
				[ -e config.yaml ] || nodectl device init --device "$uri" --label "keycustodian $card" --yes "$serial"
			fi
			touch $card/ready
		fi
		[ $card = scratch ] && scratch=$uri || device="$uri&enrolment=/beside/enrolment.json"
	done
	;;
pkcs11)
	mkdir -p tokens
	echo 'directories.tokendir = /beside/tokens' >softhsm2.conf
	export SOFTHSM2_CONF=/beside/softhsm2.conf
	module=/usr/lib/softhsm/libsofthsm2.so
	for token in token scratch; do
		secrets=$(pins $token)
		if [ ! -e $token.uri ]; then
			softhsm2-util --init-token --free --label "keycustodian $token" --pin "$(cat pins/$token)" --so-pin "$(cat pins/$token-so)" >/dev/null
			# By its serial, for its label changes. One of an earlier start that was cut off does as well.
			nodectl device list --local --module $module | sed -n "/^keycustodian $token /{s/.* //p;q}" >$token.new
			[ -s $token.new ]
			mv $token.new $token.uri
		fi
		uri="$(cat $token.uri)&$secrets"
		[ $token = scratch ] && scratch=$uri || device=$uri
	done
	;;
soft) device=soft:/beside/device ;;
esac

[ -s transit.crt ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 \
	-subj /CN=localhost -addext subjectAltName=DNS:localhost -keyout transit.key -out transit.crt

cat >config.yaml <<END
name: $NAME
dir: /data
listen: $PEER:7400
api-listen: $EDGE:7500
socket: /beside/socket
seal-source: file:/beside/seal
audit-required: file:/beside/audit.jsonl
transit-listen: 127.0.0.1:8200
api-cert: /beside/transit.crt
api-cert-key: /beside/transit.key
device: $device
${scratch:+scratch: $scratch}
END
exec nodectl run --config /beside/config.yaml
