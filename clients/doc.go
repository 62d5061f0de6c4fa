// Package clients tests third-party programs and libraries against a cluster, which they reach through "nodectl agent"
// or a node's Transit port. It is a separate module, so that their dependencies do not become dependencies of the
// product. "make clients" builds the programs and runs the tests.
//
// # Comparison with OpenBao
//
// TestOpenBao sends the requests in node/transit/testdata/compare to both the agent and OpenBao 2.6.2. It fails
// unless KEYCUSTODIAN_OPENBAO is the path of the bao program. "make test" uses recorded responses instead.
//
// TestOpenBaoCAPage runs the recipe for OpenBao's CA in docs/integration/agent-vault.md, which names a build with
// external keys. It is skipped with 2.6.2. The newer build cannot replace 2.6.2: TestOpenBao fails with it, because its
// Transit engine has the additional field external_key_ref. To run both tests, use both programs:
//
//	KEYCUSTODIAN_OPENBAO=/path/to/bao-2.6.2 make clients
//	KEYCUSTODIAN_OPENBAO=/path/to/newer-bao make openbao-ca
//
// # Other projects' suites
//
// TestHvacSuite and TestP11test run hvac's Transit tests and OpenSC's p11test against the agent. They download both
// from Debian 13's source packages. hvac_suite.txt and p11test.txt in testdata list the expected results, and any other
// result fails. If you add a difference there, name the limit in the manual that causes it.
package clients
