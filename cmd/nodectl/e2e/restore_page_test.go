package e2e

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file follows docs/repair/restore.md, which must be the repair's page.

// varyingInReview matches the parts of a restore's review that depend on the nodes' IDs, the operators' keys, the
// elections, and the time at which the survivor writes a backup.
const varyingInReview = `[bc] at \S+|approvals of .*? root-ca|entry \d+|the (?:log|backup \S+) of a`

// awaitsApprover matches what Alice's restore prints once she has approved its plan.
var awaitsApprover = regexp.MustCompile(`same\s+command`)

// asCarol begins a command of the operator who takes no part in the restores.
const asCarol = "nodectl --cluster cluster.json --key carol.pem "

// copyBackups is step 1 of the page restore, with Alice's custodians.backup as the only off-site backup.
func (r *repair) copyBackups(restore *page) {
	r.t.Helper()
	scp := fmt.Sprintf("scp() { rm -rf $3/backups; mkdir $3/backups; cp %s $3/backups; }\n",
		r.at("alice").path("custodians.backup"))
	for _, name := range []string{"alice", "bob"} {
		r.at(name).run(scp + restore.find("scp"))
	}
}

// restore runs command as Alice and then as Bob, and returns Alice's output.
func (r *repair) restore(command string) string {
	r.t.Helper()
	r.narrow = true
	defer func() { r.narrow = false }()
	hers := r.at("alice").start(command).await(awaitsApprover)
	his := r.at("bob").start(command)
	hers.until(func() bool { return his.err != nil })
	for _, j := range []*job{his, hers} {
		if output := j.wait(); strings.Count(output, "type yes to continue") != 1 {
			r.t.Errorf("%s must answer exactly one review:\n%s", j.place.name, output)
		}
		r.says(j.output, "the cluster is restored")
		if strings.Contains(j.output, "cannot predict") {
			r.t.Errorf("the review reports the expected lack of a quorum as a failure:\n%s", j.output)
		}
	}
	return hers.output
}

// restoreWithoutLogs deletes every node's log. Nobody has an escrow file at hand, and Carol takes no part.
func (r *repair) restoreWithoutLogs() {
	alice, carol := r.at("alice"), r.at("carol")
	nodes := []string{"a", "b", "c"}
	alice.carry(carol, "cluster.json")
	alice.run("nodectl cluster backup --out custodians.backup; nodectl key labels db/tables lost=yes")
	r.each("systemctl stop keycustodian", nodes...)
	r.each("rm -rf /var/lib/keycustodian/raft /var/backups/keycustodian/*; systemctl start keycustodian", nodes...)
	r.diagnose()

	r.each("mv alice.escrow ..", "alice", "bob")
	r.copyBackups(r.page)
	command := strings.TrimSpace(r.page.find("restore --from backups"))
	r.refused("alice", command, "--accept-loss")
	r.says(r.restore(command+" --accept-loss"), "lost ", "after the newest evidence")
	r.each("mv ../alice.escrow .", "alice", "bob")

	carol.run(asCarol + "cluster refresh")
	carol.repeat(asCarol+"cluster status", `Keys work on 3 of 3`)
	carol.run("rm cluster.json*")
	drill := alice.start("nodectl dkek drill --wait").await(regexp.MustCompile(`nodectl approve \w+\n`))
	r.at("bob").run("nodectl approve ID")
	r.says(drill.wait(), "drill: success")
}

// restoreAllMachines loses all machines, and with them the key db/later, which only later/diverged.backup has.
func (r *repair) restoreAllMachines() {
	alice := r.at("alice")
	r.approved("nodectl key rule set root-ca --approvals 2 --wait")
	alice.run("nodectl key create root-ca --type ecdsa-p256")
	checkUnchanged := r.recordConfiguration()
	alice.run(`rm custodians.backup; nodectl cluster backup --out custodians.backup
nodectl key create db/later --type ecdsa-p256; mkdir later; nodectl cluster backup --out later/diverged.backup`)
	b := &newMachines{repair: r, machines: []string{"a", "b", "c"}}
	for _, name := range b.machines {
		r.at(name).destroy()
	}
	r.diagnose()
	r.rehearseOffline()

	r.copyBackups(r.page)
	b.prepareMachines()
	r.restore(b.restoreCommand())
	alice.carry(r.at("app"), "cluster.json")
	b.checkAndRetire()
	checkUnchanged()
}

// restoreTwoMachines loses b and c. Only the survivor has the last key and the last revocation.
func (r *repair) restoreTwoMachines() {
	alice, carol, app, survivor := r.at("alice"), r.at("carol"), r.at("app"), r.at("a")
	carol.run("rm -f cluster.json*")
	alice.carry(carol, "cluster.json")
	carol.run(asCarol + "cluster refresh")
	alice.run(`rm custodians.backup; nodectl cluster backup --out custodians.backup
nodectl key disable db/later; nodectl key create db/last --type ecdsa-p256`)
	alice.run("nodectl --addr " + survivor.node.Addr + " key public db/last > last.pub") // the survivor has applied it
	r.at("b").destroy()
	r.at("c").destroy()
	survivor.node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	r.diagnose()

	r.page.shows("restore-review", r.restoreOntoNewMachines(), varyingInReview)
	alice.carry(app, "cluster.json", "last.pub")
	alice.carry(carol, "cluster.json")
	carol.run(asCarol + "cluster accept")
	carol.repeat(asCarol+"cluster status", `Keys work on 3 of 3`)
	alice.run(r.page.find("retire b c"))
	r.says(alice.run("nodectl key show db/later"), "disabled")
	app.run(`nodectl key sign db/last --in tables.txt --out last.sig
openssl dgst -sha256 -verify last.pub -signature last.sig tables.txt`)
}

// restoreOntoNewMachines is steps 1 to 3, with Alice's custodians.backup. It returns the output of her restore.
func (r *repair) restoreOntoNewMachines() string {
	r.t.Helper()
	r.copyBackups(r.page)
	withoutTransit := strings.NewReplacer("cat fullchain.pem privkey.pem | ", "", " --api-cert-stdin", "")
	setUp := withoutTransit.Replace(readPage(r.t, "repair/repair-node.md").next("node setup"))
	for _, name := range []string{"d", "e"} {
		r.at("alice").carry(r.at(name), "cluster.json")
		r.at("a").carry(r.at(name), "/etc/keycustodian/config.yaml")
		r.at(name).run(renamed(setUp, "d", name))
	}
	r.appSigns() // at the survivor
	return r.restore(r.page.find("CODE-D CODE-E"))
}

// After Monday's backup, an attacker on c removes the application's client and creates a key.
func TestGoingBackPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t), page: readPage(t, "repair/restore.md")}
	alice := r.at("alice")
	alice.run("nodectl --addr " + r.at("a").node.Addr + " cluster backup --out monday.backup")
	alice.carry(r.at("bob"), "monday.backup")
	alice.run("nodectl client remove app; nodectl key create db/known --type ecdsa-p256")
	r.at("c").run("systemctl stop keycustodian") // in place of the firewall
	r.awaitMember("a")

	hold, restore := r.page.find("node hold"), strings.TrimSpace(r.page.find("--base"))
	r.each(hold, "a", "b")
	r.each(renamed(hold, "hold", "hold --release"), "a", "b")
	r.awaitMember("a")
	r.refused("alice", restore, "has a leader")

	r.each(hold, "a", "b")
	r.says(alice.run(restore+" --dry-run"), "--reinstate NAME: app", "db/known@1")
	cancelled := alice.start(restore).await(awaitsApprover)
	id := regexp.MustCompile(`plan\s+([0-9a-f]{16})`).FindStringSubmatch(cancelled.output)
	if id == nil {
		t.Fatalf("the plan's ID is missing %v", cancelled)
	}
	r.at("bob").run("nodectl ceremony deny " + id[1])
	output, _ := cancelled.result()
	r.says(output, "cancelled")
	r.restore(restore + " --reinstate app")
	alice.carry(r.at("app"), "cluster.json")
	r.appSigns()
	r.says(alice.run("nodectl key show db/known"), "disabled")

	// A repeated command succeeds only if the finished restore has done what it requests.
	r.says(alice.run(restore+" --reinstate app --yes"), "already done")
	r.refused("alice", restore+" --reinstate db/known --yes", "already been restored without --reinstate db/known")
	alice.run("nodectl cluster backup --out tuesday.backup")
	r.refused("alice", "nodectl cluster restore --base tuesday.backup --yes", "without --base tuesday.backup")
}
