package e2e

import (
	"regexp"
	"strings"
	"testing"
)

// The cluster of docs/getting-started/deploy.md loses its shares.
func TestChangePages(t *testing.T) {
	t.Parallel()
	r := &repair{deployment: deploy(t), page: readPage(t, "repair/repair-shares.md")}
	r.loseShares()
	change := r.page.next("cluster change")
	refusal, _ := r.at("alice").start("nodectl cluster change --send-share --threshold 2").result()
	r.says(refusal, "--send-share requires --escrow")
	r.changeWithSentShares(change)
	r.loseShares()
	r.changeWithFiles(strings.ReplaceAll(change, " --send-share", ""), r.page.next("dkek reshare"))
	r.page.end()
}

func (r *repair) wantShares(threshold, holders int) {
	r.t.Helper()
	if d := r.dkek(); d.Threshold != threshold || len(d.Holders) != holders || !d.Proven {
		r.t.Errorf("want %d of %d: %+v", threshold, holders, d)
	}
	r.appSigns()
}

// setUpNodes runs each node setup of a block, and returns the other commands.
func (r *repair) setUpNodes(block string) (rest string) {
	r.t.Helper()
	for _, found := range addressed.FindAllStringSubmatch(block, -1) {
		if !strings.Contains(found[1], "node setup") {
			rest += found[0]
			continue
		}
		machine := r.at(found[2])
		r.at("alice").carry(machine, "cluster.json")
		command := regexp.MustCompile(`10\.0\.0\.\d:7400`).ReplaceAllString(found[1], machine.node.Addr)
		r.says(machine.run(command), "cluster change --add")
	}
	return rest
}

func (r *repair) loseShares() {
	for _, name := range []string{"b", "c"} {
		r.at(name).run("systemctl stop keycustodian; rm /var/lib/keycustodian/shares/*; systemctl start keycustodian")
		r.awaitMember(name)
	}
	r.diagnose()
	r.at("alice").repeat("nodectl cluster diagnose", `--send-share`)
}

// changeWithSentShares pastes a block with a plan, for which both operators send their shares.
func (r *repair) changeWithSentShares(plan string) {
	r.t.Helper()
	commands := addressed.FindAllStringSubmatch(r.setUpNodes(plan), -1)
	hers := r.begin("alice", commands[0][1]).await(approval)
	his := r.begin("bob", commands[1][1])
	for node, output := range map[string]string{"a": hers.wait(), "b": his.wait()} {
		r.says(output, "your escrow share will be sent to node "+node+",", "sent your share to "+node)
		r.says(output, "the plan requires the escrow shares of alice, bob", "--with NAMES")
		if strings.Contains(output, "dkek reshare --escrow") {
			r.t.Errorf("the operator is told to enter a file:\n%s", output)
		}
	}
	r.wantShares(2, 3)
}

// changeWithFiles pastes a block with a plan, and another one with the commands that this plan must ask for.
func (r *repair) changeWithFiles(plan, files string) {
	r.t.Helper()
	commands := addressed.FindAllStringSubmatch(r.setUpNodes(plan), -1)
	hers := r.begin("alice", commands[0][1]).await(approval)
	his := r.begin("bob", commands[1][1])
	his.await(regexp.MustCompile(`(?s)run: nodectl.*run: nodectl.*alice,bob`))
	for _, found := range addressed.FindAllStringSubmatch(files, -1) {
		// The command that Bob is shown names his own file. He does not have Alice's.
		command := strings.NewReplacer(`\`, "", ". --identity bob", "bob.escrow --identity bob").Replace(found[1])
		r.says(his.output, "on "+found[2]+", run: "+strings.Join(strings.Fields(command), " "))
	}
	const enter = "nodectl --addr unix:/run/keycustodian/socket dkek reshare --escrow alice.escrow --identity alice.key --with "
	r.refused("a", enter+"alice,bob,carol", "3 people were specified")
	r.refused("c", enter+"alice,bob", "expects no share files on this node")
	r.at("bob").carry(r.at("b"), "bob.escrow")
	if said := r.paste(files); strings.Count(said, "KCV  "+r.kcv+"\n") != 2 {
		r.t.Errorf("not both people see the KCV %s:\n%s", r.kcv, said)
	}
	hers.wait()
	his.wait()
	r.wantShares(2, 3)
}
