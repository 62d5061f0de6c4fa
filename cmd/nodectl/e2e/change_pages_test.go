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
	change, approve := r.page.next("cluster change"), r.page.next("approve ID")
	refusal, _ := r.at("alice").start("nodectl cluster change --send-share --threshold 2").result()
	r.says(refusal, "your escrow file is not specified (--escrow DIR)")
	r.changeWithSentShares(change, approve)
	r.at("alice").repeat("nodectl dkek status", `(?s)(epoch 2 good.*){3}`)
	r.loseShares()
	withoutFlag := strings.NewReplacer(" --send-share", "")
	r.changeWithFiles(withoutFlag.Replace(change), withoutFlag.Replace(approve), r.page.next("dkek enter"))
	r.page.end()
}

func (r *repair) wantShares(threshold, holders int) {
	r.t.Helper()
	if d := r.dkek(); d.Threshold != threshold || len(d.Holders) != holders || !d.Proven {
		r.t.Errorf("want %d of %d: %+v", threshold, holders, d)
	}
	r.appSigns()
}

func (r *repair) loseShares() {
	for _, name := range []string{"b", "c"} {
		r.at(name).run("systemctl stop keycustodian; rm /var/lib/keycustodian/shares/*; systemctl start keycustodian")
		r.awaitMember(name)
	}
	r.diagnose()
	r.at("alice").repeat("nodectl cluster diagnose", `--send-share`)
}

// changeWithSentShares runs Alice's change and Bob's approval, which both send a share.
func (r *repair) changeWithSentShares(change, approve string) {
	r.t.Helper()
	hers := r.at("alice").start(change).await(approval)
	his := r.at("bob").start(approve)
	for node, output := range map[string]string{"a": hers.wait(), "b": his.wait()} {
		r.says(output, "your escrow share will be sent to node "+node+",", "sent your share to "+node)
		r.says(output, "the plan requires the escrow shares of alice, bob", "--with NAMES")
		if strings.Contains(output, "dkek enter") {
			r.t.Errorf("the operator is told to enter a file:\n%s", output)
		}
	}
	r.wantShares(2, 3)
}

// changeWithFiles runs Alice's change and Bob's approval. The plan must ask for the command with which Alice enters her
// file at a, and Bob does the same at b.
func (r *repair) changeWithFiles(change, approve, enterFile string) {
	r.t.Helper()
	hers := r.at("alice").start(change).await(approval)
	his := r.at("bob").start(approve)
	his.await(regexp.MustCompile(`(?s)run: nodectl.*run: nodectl.*alice,bob`))
	// The command that Bob is shown names his own file. He does not have Alice's.
	enterFile = strings.TrimSpace(enterFile)
	enterHisFile := strings.Replace(enterFile, ". --identity alice", "bob.escrow --identity bob", 1)
	r.says(his.output, "on a, run: "+enterFile, "on b, run: "+enterHisFile)
	const enter = "nodectl --addr unix:/run/keycustodian/socket dkek enter alice.escrow --identity alice.key --with "
	r.refused("a", enter+"alice,bob,carol", "3 people were specified")
	r.refused("c", enter+"alice,bob", "expects no share files on this node")
	atA, atB := r.begin("a", enterFile), r.begin("b", enterHisFile)
	if said := atA.wait() + atB.wait(); strings.Count(said, "KCV  "+r.kcv+"\n") != 2 {
		r.t.Errorf("not both people see the KCV %s:\n%s", r.kcv, said)
	}
	hers.wait()
	his.wait()
	r.wantShares(2, 3)
}
