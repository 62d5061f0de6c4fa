# The scripts of a deb go on with these lines.

control() {
	if [ "$1" != start ] || is_enabled "$2"; then
		deb-systemd-invoke "$1" "$2"
	else # deb-systemd-invoke starts only what is enabled, and this unit ran without that
		policy=0
		[ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$2" start || policy=$?
		[ $policy = 101 ] || systemctl start "$2"
	fi
}

# Prints the file of apt's log History or Terminal.
apt_log_file() { log= && eval "$(apt-config shell log "Dir::Log::$1/f" 2>/dev/null)" && echo "$log"; }

# Prints what the present run of apt has written to that log, if apt runs this script.
apt_log() {
	log=$(apt_log_file "$1")
	[ -n "$DPKG_FRONTEND_LOCKED" ] && [ -f "$log" ] || return 0
	tac "$log" | sed -E '/^(End-Date|Log ended):/Q; /^(Start-Date|Log started):/q'
}

# apt changes between the two packages by a plain removal and an installation. Only its history says that both belong together.
apt_does() { apt_log History | grep -qE "^($1): (.*, )?keycustodian(-hardware)?:"; }
