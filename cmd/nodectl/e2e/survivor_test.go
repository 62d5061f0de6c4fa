package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
)

// Alice and Bob follow the short route of docs/repair/repair-quorum.md. The off-site backup predates the last key.
func TestAKeyFromJustBeforeTheLossSurvivesARebuild(t *testing.T) {
	t.Parallel()
	r := &rebuild{repair: &repair{deploy(t), readPage(t, "repair/repair-quorum.md")}, machines: []string{"d", "e", "f"}}
	alice, survivor := r.at("alice"), r.at("a")
	alice.run("nodectl cluster backup --out offsite.backup; nodectl key create db/last --type ecdsa-p256")
	alice.run("nodectl --addr " + survivor.node.Addr + " key public db/last > last.pub") // the survivor has applied it
	r.at("b").destroy()
	r.at("c").destroy()
	survivor.node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	alice.repeat("nodectl cluster diagnose", `(?s)short\s+route.*fences\s+nobody.*imported.*cluster\s+recover`)

	// The node checks its schedule once a minute.
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(2 * time.Second) {
		if _, err := survivor.start("grep -q db/last /var/backups/keycustodian/*.backup").result(); err == nil {
			break
		} else if time.Now().After(deadline) {
			t.Fatal("the survivor has written no backup with the last key")
		}
	}

	scp := fmt.Sprintf(`scp() { if [ "$1" = -r ]; then mkdir backups; cp %s backups; else cp %s/${1##*/} "$2"; fi; }`+"\n",
		alice.path("offsite.backup"), survivor.path("backups"))
	for _, found := range addressed.FindAllStringSubmatch(r.page.next("scp"), -1) {
		r.at(strings.ToLower(found[2])).run(scp + found[1])
	}
	r.prepareMachines(4)
	r.follow("disable --now")
	setUp := renamed(r.page.next("--escrow ."), "CODE-A CODE-B CODE-C", "CODE-D CODE-E CODE-F")
	commands := addressed.FindAllStringSubmatch(setUp, -1)
	r.hers, r.his = alice.start(commands[0][1]), r.at("bob").start(commands[1][1])
	r.finish()

	alice.carry(r.at("app"), "last.pub")
	r.at("app").run(`nodectl key sign db/last --in tables.txt --out last.sig
openssl dgst -sha256 -verify last.pub -signature last.sig tables.txt`)
}
