# The scripts of an rpm go on with these lines. A transaction runs post of the new package, then preun and postun of the
# old one, and then posttrans of the new one. The argument is the number of versions of the package that will be there.

control() { systemctl "$1" "$2"; }
