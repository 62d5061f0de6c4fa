package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// Nodes b and c continue as a second cluster after a recovery on a, and the application creates a key there. Alice
// rescues that key by docs/repair/repair-quorum.md#if-the-lost-nodes-return.
func TestSecondClusterPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t), page: readPage(t, "repair/repair-quorum.md")}
	alice, app, survivor := r.at("alice"), r.at("app"), r.at("a")
	r.each("systemctl stop keycustodian", "b", "c")
	survivor.node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	r.recoverAtA()
	r.awaitMember("a")
	survivor.node.AwaitHealth(func(h api.Health) bool { return h.Ready })
	alice.run("cp cluster.json second.json; nodectl cluster refresh")
	alice.run("nodectl key create db/first --type ecdsa-p256") // until its log has advanced, a would not start beside b

	survivor.run("systemctl stop keycustodian") // b and c refuse to start if they can reach it
	r.each("systemctl start keycustodian", "b", "c")
	r.awaitMember("b")
	r.awaitMember("c")
	alice.repeat("nodectl --cluster second.json cluster status", `Keys work on 2 of 3`)
	app.run("nodectl key create db/second --type ecdsa-p256; nodectl key public db/second > second.pub")
	survivor.run("systemctl start keycustodian")
	r.awaitMember("a")

	const bothAreFenced = `(?s)(It\s+reports\s+that\s+it\s+is\s+fenced.*){2}`
	alice.repeat("nodectl cluster status", bothAreFenced)
	r.at("b").repeat(r.page.find("cluster backup"), `verified it`)
	r.each("systemctl stop keycustodian", "b", "c")
	r.says(r.begin("alice", "nodectl key import-backup second.backup").wait(), "imported 1 version")

	alice.carry(app, "cluster.json")
	app.run(`nodectl key sign db/second --in tables.txt --out second.sig
openssl dgst -sha256 -verify second.pub -signature second.sig tables.txt`)
}
