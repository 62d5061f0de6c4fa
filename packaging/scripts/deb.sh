# The scripts of a deb go on with these lines.

is_enabled() { [ "$(systemctl is-enabled "$1" 2>/dev/null)" = enabled ]; }

control() {
	if [ "$1" != start ] || is_enabled "$2"; then
		deb-systemd-invoke "$1" "$2"
	else # deb-systemd-invoke starts only what is enabled, and this unit ran without that
		policy=0
		[ ! -x /usr/sbin/policy-rc.d ] || /usr/sbin/policy-rc.d "$2" start || policy=$?
		[ $policy = 101 ] || systemctl start "$2"
	fi
}

# Prints what the present run of apt has written to its history, if apt runs this script.
apt_history() {
	log= && eval "$(apt-config shell log Dir::Log::History/f 2>/dev/null)"
	[ -n "$DPKG_FRONTEND_LOCKED" ] && [ -f "$log" ] || return 0
	tac "$log" | sed -E '/^End-Date:/Q; /^Start-Date:/q'
}

# apt changes between the two packages by a plain removal and an installation. Only its history says that both belong together.
apt_installs() { apt_history | grep -qE "^Install: (.*, )?keycustodian(-hardware)?:"; }
