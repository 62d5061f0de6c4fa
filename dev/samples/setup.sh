# Sets up a cluster of three nodes in the current directory, as the manual does.
for name in alice bob carol; do nodectl person new $name --no-passphrase; done
for number in 1 2 3; do NODECTL_CLUSTER='' prepare $number --operator alice.person --operator bob.person; done
mkdir setup
bob cluster setup $(cat ./*.code) ./*.person --dir setup --yes &
nodectl --timeout 3m cluster setup $(cat ./*.code) ./*.person --dir setup --yes
wait $!
shorten setup
