# The removal of a package of 0.2.0 stops and disables the services, and notes nothing. If this run of apt did that, the
# journal has what was stopped, and apt's log what was disabled.
note_what_apt_stopped() {
	apt_does 'Remove|Purge' || return 0
	since=$(date --reference "$(apt_log_file History)" +@%s.%6N) # apt writes there when it begins, and again when it ends
	for unit in $units; do
		! runs "$unit" || continue
		[ -z "$(journalctl --quiet --boot --since "$since" _PID=1 "UNIT=$unit" JOB_TYPE=stop)" ] || note ran "$unit"
		# The path is in double quotes, single quotes or none, depending on the version of systemd.
		! apt_log Terminal | grep -qE "^Removed .?/etc/systemd/system/[^/]*/$unit" || note enabled "$unit"
	done
	runs $node || runs $socket || [ -e $notes ] || say "no service runs after this change: if one did, use systemctl enable --now"
}

# After an installation, an upgrade, or a step that failed. Nothing is started or enabled that was not.
case "$1" in
configure)
	add_users
	name_own_files
	deb-systemd-helper update-state $units >/dev/null || true # for a purge
	has_systemd || exit 0
	systemctl daemon-reload
	note_what_apt_stopped
	restart_units
	bring_back_units
	await_majority
	;;
abort-remove)
	! has_systemd || bring_back_units
	;;
esac
