# Before a removal the services stop, and stay enabled. An upgrade, and a change between the packages keycustodian and
# keycustodian-hardware, leave them running until the new program is there.
if [ "$1" = remove ] && [ "$2" != in-favour ] && has_systemd && ! apt_installs; then
	stop_units
fi
