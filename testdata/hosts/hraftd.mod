// What 44a571163b5d requires of our modules. `KEYCUSTODIAN_TESTS=all go test -run TestHosts ./dev/repotest -update` writes it anew.
module github.com/otoolep/hraftd

require (
	github.com/armon/go-metrics v0.4.1
	github.com/boltdb/bolt v1.3.1
	github.com/fatih/color v1.15.0
	github.com/hashicorp/go-hclog v1.5.0
	github.com/hashicorp/go-immutable-radix v1.3.1
	github.com/hashicorp/go-msgpack v0.5.5
	github.com/hashicorp/golang-lru v1.0.2
	github.com/hashicorp/raft v1.5.0
	github.com/hashicorp/raft-boltdb/v2 v2.2.2
	github.com/mattn/go-colorable v0.1.13
	github.com/mattn/go-isatty v0.0.19
	go.etcd.io/bbolt v1.3.5
	golang.org/x/sys v0.11.0
)
