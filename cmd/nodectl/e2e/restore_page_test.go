package e2e

import (
	"os"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// lostEntries matches the number of log entries that a restore discards, which depends on the elections.
const lostEntries = `\d+ (?:log )?entr(?:y|ies)`

// logs deletes every node's log, and follows docs/repair/repair-logs.md. The restore discards the key db/later. The
// devices are rolled back too, because diverged cannot import a key that they have in quarantine.
func (r *repair) logs() {
	r.narrow = true
	defer func() { r.narrow = false }()
	alice, bob, a := r.at("alice"), r.at("bob"), r.at("a")
	nodes := []string{"a", "b", "c"}
	r.each("cp /var/lib/keycustodian/device device.before", nodes...)
	alice.run("nodectl cluster backup --out custodians.backup; nodectl key create db/later --type ecdsa-p256")
	for _, name := range append(nodes, "bob") {
		alice.carry(r.at(name), "custodians.backup")
	}
	alice.run("mkdir later; nodectl cluster backup --out later/diverged.backup") // for diverged
	r.each(r.page.next("systemctl stop"), nodes...)
	r.each("rm -r /var/lib/keycustodian/raft; mv device.before /var/lib/keycustodian/device", nodes...)
	a.node.Start()
	r.must(r.leadsHere(a.node.AwaitExit(r.t, api.ExitFinal)))

	r.says(r.each(r.page.next("backup inspect"), "alice", "bob"), "hash", "verified")
	r.page.shows("restore-plan", r.chooseRestorePlan(r.page.next("--accept-loss"), nodes), lostEntries)

	sign := r.page.next("approve plan.json")
	alice.carry(bob, "plan.json")
	r.says(alice.run(sign), "from the backup with the hash")
	bob.run(renamed(sign, "alice", "bob"))
	for _, name := range nodes {
		alice.carry(r.at(name), "plan.json", "alice.sig")
		bob.carry(r.at(name), "bob.sig")
	}
	r.says(r.each(r.page.next("--signature"), nodes...), "executed the recovery plan")

	r.each(r.page.next("systemctl start"), nodes...)
	for _, name := range nodes {
		r.awaitMember(name)
	}
	r.each(r.page.next("cluster refresh"), "alice", "bob")
	drill := alice.start("nodectl dkek drill --wait").await(regexp.MustCompile(`nodectl approve \w+\n`))
	bob.run("nodectl approve ID")
	r.says(drill.wait(), "drill: success")
}

// chooseRestorePlan runs command on each node, and writes the plan that loses the most entries to Alice's plan.json. It
// returns the output on that plan's node, with the file name that the page has for node a.
func (r *repair) chooseRestorePlan(command string, nodes []string) (chosenOutput string) {
	r.t.Helper()
	var most uint64
	for _, name := range nodes {
		file := "plan-" + name + ".json"
		output := r.at(name).run(renamed(command, "a", name))
		plan, err := os.ReadFile(r.at(name).path(file))
		r.must(err)
		_, statement, err := node.ParseRecoveryPlan(plan)
		r.must(err)
		if statement.Restore.Loses >= most {
			most, chosenOutput = statement.Restore.Loses, strings.ReplaceAll(output, file, "plan-a.json")
			r.must(os.WriteFile(r.at("alice").path("plan.json"), plan, 0o600))
		}
	}
	return chosenOutput
}

// diverged follows docs/repair/repair-node.md#if-a-node-has-diverged. No node diverges here. The file that it would
// write is replaced by a backup from before the restore, which likewise has a key that the cluster is missing.
// TestADivergedNodeIsReplacedWithoutLosingItsKeys has a node that really diverges.
func (r *repair) diverged() {
	r.narrow = true
	defer func() { r.narrow = false }()
	alice, b := r.at("alice"), r.at("b")
	for _, text := range []string{"node setup", "node replace", "approve ID", "device retire"} {
		r.page.next(text) // TestTheFirstTokenWorksAtAReplacedNode runs it
	}
	b.run("systemctl stop keycustodian")
	alice.repeat("nodectl cluster status", `Keys work on 2 of 3`)
	r.says(alice.run("cd later\n"+r.page.next("key import-backup")+"cd ..; rm -r later"), "imported 1 version")
	r.says(alice.run("nodectl key list"), "db/later", "db/tables")
	b.run("systemctl start keycustodian")
	r.awaitMember("b")
}
