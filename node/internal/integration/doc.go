// Package integration is the parent of the directories whose tests exercise the parts of a node in a running cluster.
//
// The name of each test file begins with the name of the package that it tests, as in keys/limit_cluster_test.go:
//
//	api       httpapi, login, audit, transit, and node/client
//	cards     hsm/smartcard, with OpenSC
//	ceremony  ceremony, drill, escrows, share
//	keys      keys, device, limit
//	members   members, recovery, backup
//
// These tests are not beside their packages because of how go test builds. If a directory has in-package test files,
// its package is compiled together with them, and so is every package that imports it and that the directory's tests
// need. With a cluster, that is most of a node, once more for each directory.
package integration
