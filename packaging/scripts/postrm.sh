case "$1" in
remove)
	# During a change of the package the agent's sockets are open. A reload without their unit would close them.
	! has_systemd || runs $socket || runs $node || systemctl daemon-reload
	;;
purge)
	[ ! -e /usr/lib/systemd/system/$node ] || exit 0 # the units and the data now belong to the other package
	[ -e /usr/local/lib/systemd/system/$node ] || deb-systemd-helper purge $units >/dev/null || true # or to the archive
	rm -rf $notes
	name_what_stays
	;;
esac
