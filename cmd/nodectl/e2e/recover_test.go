package e2e

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// Two of three machines are destroyed. The test recovers the cluster with nodectl, and checks
// what is refused on the way.
func TestRecoverByCommandLine(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	publics := map[string]crypto.PublicKey{}
	for i := range 3 {
		name := fmt.Sprintf("db/%d", i)
		publics[name] = p.CreateKey(name)
	}
	last := p.Nodes[2]
	p.Eventually("the last one's device has all keys", func(ctx context.Context) error {
		var list api.Devices
		_, err := p.Client(last).Do(ctx, api.DeviceList, nil, &list)
		for _, d := range list.Devices {
			if d.Name == last.Name && (d.Restored == nil || d.Restored.Done < 3) {
				return fmt.Errorf("%+v", d.Restored)
			}
		}
		return err
	})
	plan, signature := p.Path("plan.json"), p.Path("alice.sig")
	recovery := []string{"cluster", "recover", "--config", last.Config(), "--plan", plan}
	lost := append(recovery, "--lost", "node-1", "--lost", "node-2", "--reason", "burnt")
	if said := p.MustFail(1, lost...); !strings.Contains(said, "stop the node first") {
		t.Errorf("while it runs: %s", said)
	}
	last.Stop()
	if said := p.MustFail(1, lost...); !strings.Contains(said, "node-1 responds at") {
		t.Errorf("while a lost one answers: %s", said)
	}
	for _, n := range p.Nodes[:2] {
		n.Destroy()
	}
	// A node that stops before the others can hear of an entry that it no longer stores.
	lost = append(lost, "--accept-loss")
	p.Nodectl(nil, lost...)
	p.MustFail(1, lost...) // the plan exists already
	if said := p.MustFail(2, "approve", plan, "--out", signature); !strings.Contains(said, "node-1, node-2 will be permanently removed") {
		t.Errorf("what is signed: %s", said)
	}
	p.Nodectl(nil, "approve", plan, "--out", signature, "--yes")
	p.Nodectl(nil, "person", "new", "mallory", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "--key", p.Path("mallory.pem"), "approve", plan, "--out", p.Path("mallory.sig"), "--yes")
	carry := func(signature string, more ...string) []string {
		return append(append(append([]string{}, recovery...), "--signature", signature), more...)
	}
	if said := p.MustFail(1, carry(p.Path("mallory.sig"), "--yes")...); !strings.Contains(said, "who is not an operator") {
		t.Errorf("by a stranger's signature: %s", said)
	}
	if said := p.MustFail(2, carry(signature)...); !strings.Contains(said, "removed permanently") {
		t.Errorf("unasked: %s", said)
	}
	p.Nodectl(nil, carry(signature, "--yes")...)
	last.Start()
	last.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	p.Nodes = []*proctest.Node{last}
	p.Nodectl(nil, "cluster", "refresh")
	for name, public := range publics {
		p.AwaitSignature(last, name, public)
	}
	p.Nodectl(nil, "key", "create", "db/after", "--type", "ecdsa-p256")
	if status := p.Nodectl(nil, "cluster", "status"); !strings.Contains(status, "can no longer reconstruct the DKEK") {
		t.Errorf("status says\n%s", status)
	}
	if _, err := os.Stat(filepath.Join(last.Dir, "data", "raft-before-2")); err != nil {
		t.Errorf("the former log: %v", err)
	}
	last.Stop()
}

// logEnd is the end of a node's log. The term is the node's own, which may be later than that
// of the last entry.
type logEnd struct{ term, index int }

// lastEntry returns the end of a node's log from its metrics.
func lastEntry(n *proctest.Node) (end logEnd) {
	n.T.Helper()
	proctest.Eventually(n.T, n.Name+" says where its log ends", func(ctx context.Context) error {
		metrics, err := n.Metrics(ctx)
		term, index := proctest.RaftTerm.FindStringSubmatch(metrics), raftLastIndex.FindStringSubmatch(metrics)
		if err != nil || term == nil || index == nil || index[1] == "0" {
			return errors.Join(err, errors.New("it does not"))
		}
		_, err = fmt.Sscanf(term[1]+" "+index[1], "%d %d", &end.term, &end.index)
		return err
	})
	return end
}

// isIn checks that the output of a recovery shows this end of the log after begin, and returns
// what it shows.
func (e logEnd) isIn(t *testing.T, said, begin string) string {
	t.Helper()
	found := regexp.MustCompile(regexp.QuoteMeta(begin) + `(term (\d+), index (\d+))`).FindStringSubmatch(said)
	if found == nil {
		t.Fatalf("no %q in\n%s", begin, said)
	}
	if shown := (logEnd{atoi(found[2]), atoi(found[3])}); shown.index != e.index || shown.term == 0 || shown.term > e.term {
		t.Errorf("%s%s, and the log ends at %+v", begin, found[1], e)
	}
	return found[1]
}

func atoi(text string) int {
	number, _ := strconv.Atoi(text)
	return number
}

var raftLastIndex = regexp.MustCompile(`(?m)^keycustodian_raft_last_index (\S+)$`)

// Three of five machines are destroyed. Of the two that are left, one was away when the last
// keys were made, so the other one recovers. A third machine then joins them. All keys that
// were ever acknowledged still work.
func TestRecoverWhereThreeOfFiveAreLost(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 5)
	publics := map[string]crypto.PublicKey{"early/0": p.CreateKey("early/0"), "early/1": p.CreateKey("early/1")}
	lags, ahead := p.Nodes[3], p.Nodes[4]
	p.Route(nil, "--timeout", proctest.SettleTime.String(), "reshare", "--holder", "node-3", "--holder", "node-4",
		"--holder", "node-5", "--threshold", "2", "--reason", "two are enough")
	p.AwaitAgreement()
	lags.Stop()
	all := p.Nodes
	p.Nodes = slices.DeleteFunc(slices.Clone(all), func(n *proctest.Node) bool { return n == lags })
	publics["late/0"], publics["late/1"] = p.CreateKey("late/0"), p.CreateKey("late/1")
	p.AwaitAgreement()
	for _, n := range all[:3] {
		n.Destroy()
	}
	p.Nodes = []*proctest.Node{ahead, lags}
	ends := map[*proctest.Node]logEnd{ahead: lastEntry(ahead)}

	recovery := []string{"cluster", "recover", "--lost", "node-1", "--lost", "node-2", "--lost", "node-3"}
	said := checkNoPlan(p, lags, "run the recovery on that member", recovery...)
	ahead.Stop()
	checkNoPlan(p, lags, "node-5 does not respond at", recovery...)
	checkNoPlan(p, ahead, "node-4 does not respond at", recovery...)
	lags.Start()
	lags.AwaitUnsealed()
	ends[lags] = lastEntry(lags)
	if ends[lags].index >= ends[ahead].index {
		t.Fatalf("the logs end at %+v and %+v", ends[lags], ends[ahead])
	}
	shown := map[*proctest.Node]string{
		ahead: ends[ahead].isIn(t, said, "node-5 has a newer Raft log ("), lags: ends[lags].isIn(t, said, "than this node ("),
	}
	carry := signedPlan(p, ahead, "carry", recovery...)
	code, _, said := p.Try(nil, "approve", p.Path("carry.json"), "--out", p.Path("unsigned"))
	for _, n := range p.Nodes {
		if want := fmt.Sprintf("%s remains a member; its log ends at %s\n", n.Name, shown[n]); code != api.ExitUsage || !strings.Contains(said, want) {
			t.Errorf("want %q before a signature:\n%s", want, said)
		}
	}
	p.Nodectl(nil, slices.Concat([]string{"cluster", "recover", "--config", ahead.Config()}, carry)...)
	ahead.Start()
	p.AwaitReady()
	p.Nodectl(nil, "cluster", "refresh")
	status, _, err := p.Client(lags).Status(t.Context())
	if err != nil || status.Cluster.Incarnation != 2 || len(status.Members) != 2 {
		t.Errorf("incarnation %d with %d members: %v", status.Cluster.Incarnation, len(status.Members), err)
	}

	fresh := p.Add("node-6")
	fresh.AwaitUnsealed()
	p.Join(fresh)
	p.Nodes = append(p.Nodes, fresh)
	p.AwaitVoters()
	p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "device", "replace", "--node", fresh.Name, "--reason", "in the place of node-3", "--wait")
	publics["after"] = p.CreateKey("after")
	p.AwaitAgreement()
	p.Route(nil, "--timeout", proctest.SettleTime.String(), "reshare", "--reason", "three again")
	p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "dkek", "drill", "--node", fresh.Name, "--sample", "100")
	for _, n := range p.Nodes { // each uses its own device, while the others are paused
		others := slices.DeleteFunc(slices.Clone(p.Nodes), func(other *proctest.Node) bool { return other == n })
		for _, other := range others {
			other.Pause()
		}
		for name, public := range publics {
			p.AwaitSignature(n, name, public)
		}
		for _, other := range others {
			other.Resume()
		}
	}
}
