package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Alice and Bob follow docs/repair/repair-quorum.md#rebuild-instead. The off-site backup predates the last key.
func TestAKeyFromJustBeforeTheLossSurvivesARebuild(t *testing.T) {
	t.Parallel()
	r, additions := deploy(t).rebuildOn("d", "e", "f"), readPage(t, "repair/repair-quorum.md")
	alice, survivor := r.at("alice"), r.at("a")
	alice.run("nodectl cluster backup --out offsite.backup; nodectl key create db/last --type ecdsa-p256")
	alice.run("nodectl --addr " + survivor.node.Addr + " key public db/last > last.pub") // the survivor has applied it
	r.at("b").destroy()
	r.at("c").destroy()
	survivor.node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })

	// The node checks its schedule once a minute.
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(2 * time.Second) {
		if _, err := survivor.start("grep -q db/last /var/backups/keycustodian/*.backup").result(); err == nil {
			break
		} else if time.Now().After(deadline) {
			t.Fatal("the survivor has written no backup with the last key")
		}
	}
	alice.repeat("nodectl cluster diagnose", `(?s)short\s+route.*fences\s+nobody.*imported.*cluster\s+recover`)

	r.copyBackups("offsite.backup")
	scp := fmt.Sprintf(`scp() { cp %s/${1##*/} "$2"; }`+"\n", survivor.path("backups")) + additions.find("scp")
	alice.run(scp)
	r.at("bob").run(scp)
	r.says(r.prepareMachines(), "using the backup backups/a-")
	survivor.run(additions.find("disable --now"))
	r.setUpWithSentShares()
	alice.repeat("nodectl cluster status", threeNodesReady)
	r.checkAndRetire()
	alice.repeat("nodectl key list", `(?s)db/last.*db/tables`)

	alice.carry(r.at("app"), "last.pub")
	r.at("app").run(`nodectl key sign db/last --in tables.txt --out last.sig
openssl dgst -sha256 -verify last.pub -signature last.sig tables.txt`)
}
