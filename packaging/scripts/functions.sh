#!/bin/sh
# Every script of the packages begins with these lines.
set -e
node=keycustodian.service
socket=keycustodian-agent.socket
agent=keycustodian-agent.service
fetcher=keycustodian-backup.service
units="$node $socket $agent $fetcher"
# What one script notes for a later one. A reboot ends it.
notes=/run/keycustodian-package

say() { echo "keycustodian: $*" >&2; }
has_systemd() { [ -d /run/systemd/system ]; }
noted() { cat "$notes/$1" 2>/dev/null || true; }
note() { mkdir -p $notes && echo "$2" >>"$notes/$1"; }

# Also true for a service that is starting, or waits for its restart.
runs() {
	case $(systemctl show --property=ActiveState --value "$1") in
	active | activating | reloading) ;;
	*) return 1 ;;
	esac
}

add_users() {
	for user in keycustodian keycustodian-agent keycustodian-backup; do
		id $user >/dev/null 2>&1 || useradd --system --home-dir /var/lib/$user --no-create-home --shell /usr/sbin/nologin $user
	done
	getent group keycustodian-users >/dev/null || groupadd --system keycustodian-users
}

name_own_files() {
	for own in /usr/local/bin/nodectl $(for unit in $units; do echo "/etc/systemd/system/$unit /usr/local/lib/systemd/system/$unit"; done); do
		[ ! -f "$own" ] || say "$own is used instead of the package's: remove it if you no longer need it"
	done
}

# No data is deleted: it may be the last copy of keys.
name_what_stays() {
	left=
	for folder in /var/lib/keycustodian /var/lib/keycustodian-agent /var/lib/keycustodian-backup /etc/keycustodian /etc/keycustodian-agent \
		/var/backups/keycustodian /var/log/keycustodian; do
		[ ! -e $folder ] || left="$left $folder"
	done
	[ -z "$left" ] || say "these folders and their users stay:$left
They may have this node's share of the DKEK, its device, its seal secret, backups and audit logs.
If the node is no longer a member (nodectl cluster remove NODE, on another node), delete them by hand."
}

# The functions below call "control VERB UNIT", which each kind of package has of its own.

# The notes keep what ran for the next installation.
stop_units() {
	running=
	for unit in $units; do
		! runs "$unit" || running="$running $unit"
	done
	for unit in $running; do
		echo "Stopping $unit."
		note ran "$unit"
		control stop "$unit" || true
		! runs "$unit" || say "$unit still runs: systemctl stop $unit"
	done
}

restart_unit() {
	before=$(systemctl show --property=InvocationID --value "$1")
	echo "Restarting $1."
	control try-restart "$1" || return 1
	[ "$(systemctl show --property=InvocationID --value "$1")" != "$before" ] || say "$1 still runs the former version: systemctl restart $1"
}

restart_units() {
	# The sockets stay open, unless systemd has closed them, because it was reloaded while their unit was missing.
	if runs $agent && ! restart_unit $agent; then
		restart_unit $socket && restart_unit $agent || say "the agent did not start again: systemctl status $agent"
	fi
	! runs $fetcher || restart_unit $fetcher || say "the backup fetcher did not start again: systemctl status $fetcher"
	! runs $node || restart_unit $node || say "the node did not start again: systemctl status $node"
}

# Starts what a removal has stopped.
bring_back_units() {
	for unit in $units; do
		if noted ran | grep -qxF "$unit" && ! runs "$unit"; then
			echo "Starting $unit again."
			control start "$unit" && runs "$unit" || say "$unit ran before, and is stopped: systemctl start $unit"
		fi
	done
	rm -rf $notes
}

# Ends when the node works in its cluster again, so that whoever upgrades one machine after the other never stops two nodes at once.
await_majority() {
	runs $node || return 0
	end=$(($(date +%s) + 60))
	until nodectl --addr unix:/run/keycustodian/socket --timeout 5s -o json cluster status 2>/dev/null | grep -q '"quorum": *true'; do
		[ "$(date +%s)" -lt $end ] || { say "the node is sealed or hears no majority: wait before you upgrade another one: nodectl cluster status"; return 0; }
		sleep 0.5
	done
}
