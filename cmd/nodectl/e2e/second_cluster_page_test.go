package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes b and c continue as a second cluster after a restore without them, and the application creates a key there.
// Alice rescues that key by docs/repair/restore.md#if-the-lost-nodes-return.
func TestSecondClusterPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t), page: readPage(t, "repair/restore.md")}
	alice, app := r.at("alice"), r.at("app")
	alice.run("cp cluster.json second.json; nodectl cluster backup --out custodians.backup")
	r.each("systemctl stop keycustodian", "b", "c")
	r.at("a").node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	r.restoreOntoNewMachines()

	restored := []string{"a", "d", "e"}
	r.each("systemctl stop keycustodian", restored...) // b and c refuse to start if they can reach a
	r.each("systemctl start keycustodian", "b", "c")
	r.awaitMember("b")
	r.awaitMember("c")
	alice.repeat("nodectl --cluster second.json cluster status", `Keys work on 2 of 3`)
	app.run("nodectl key create db/second --type ecdsa-p256; nodectl key public db/second > second.pub")
	r.each("systemctl start keycustodian", restored...)
	r.awaitMember("a")

	const bothAreFenced = `(?s)(It\s+reports\s+that\s+it\s+is\s+fenced.*){2}`
	alice.repeat("nodectl cluster status", bothAreFenced)
	r.at("b").repeat(r.page.find("--out second.backup"), `verified it`)
	r.each("systemctl stop keycustodian", "b", "c")
	r.says(r.begin("alice", "nodectl key import-backup second.backup").wait(), "imported 1 version")

	alice.carry(app, "cluster.json")
	app.run(`nodectl key sign db/second --in tables.txt --out second.sig
openssl dgst -sha256 -verify second.pub -signature second.sig tables.txt`)
}
