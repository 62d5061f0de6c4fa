# After an installation, an upgrade, or a step that failed. Nothing is started or enabled that was not.
case "$1" in
configure)
	add_users
	name_own_files
	deb-systemd-helper update-state $units >/dev/null || true # for a purge
	has_systemd || exit 0
	systemctl daemon-reload
	restart_units
	bring_back_units
	await_majority
	;;
abort-remove)
	! has_systemd || bring_back_units
	;;
esac
