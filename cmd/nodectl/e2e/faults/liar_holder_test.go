//go:build faults

package faults

import (
	"context"
	"crypto"
	"encoding/json"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// holderLies are a holder's wrong answers instead of its share, and what the others then say
// about it. That is "" if the holder says nothing, signs nothing, or signs something else: the
// others cannot tell it from a holder with a bad connection.
var holderLies = []struct{ name, says string }{
	{"a changed bit", "does not open"},
	{"another epoch", "belongs to another epoch"},
	{"nothing", ""},
	{"no signature", ""},
	{"an old release", "does not open"},
	{"an old release as it was", ""},
}

// createLies are the lies while the DKEK is dealt, and what is then said; %s is the liar.
var createLies = []struct{ name, says string }{
	{"another sub-share", "sub-share of dealer %s: .* does not match its commitment"},
	{"an old sub-share", "sub-share of dealer %s: .* does not open"},
	{"points of no polynomial", "wrong check value: .* was reported first, by "},
	{"another check value", "wrong check value: .*check value 0102030000000000 (was reported first, by|of) %s"},
}

// reshareLie is the lie of a dealer in a reshare.
const reshareLie = "another secret"

// One of three nodes takes part in ceremonies and lies. The others find it, and its lies have
// no effect: the sharing in force stays, and a device is filled with the shares of the others.
func TestLiarHolder(t *testing.T) {
	t.Parallel()
	p := proctest.StartNodes(t, 3)
	p.Init(p.Nodes[0])
	for _, n := range p.Nodes[1:] {
		p.Join(n)
	}
	p.AwaitVoters()
	liar, honest := firstHolder(p)
	wrongCreates(p)
	p.CreateDKEK()
	p.AwaitReady()
	p.Nodectl(nil, "key", "create", "kept", "--type", "ecdsa-p256")
	key, err := p.Client().Key(t.Context(), "kept")
	if err != nil {
		t.Fatal(err)
	}
	before := clusterDKEK(p)
	wrongPart(p, liar, honest[0])
	wrongSecret(p, liar, honest, before)
	for _, lie := range holderLies {
		wrongShare(p, liar, honest[0], honest[1], lie.name, lie.says, key.Public())
	}
	if after := clusterDKEK(p); after.KCV != before.KCV {
		t.Errorf("the DKEK has the check value %s, and had %s", after.KCV, before.KCV)
	}
	for _, n := range p.Nodes {
		p.AwaitSignature(n, "kept", key.Public())
	}
}

// firstHolder returns the node that is first asked for a share and to deal, and the others in
// their order. They are ordered by ID.
func firstHolder(p *proctest.Cluster) (first *proctest.Node, others []*proctest.Node) {
	p.T.Helper()
	others = slices.Clone(p.Nodes)
	slices.SortFunc(others, func(a, b *proctest.Node) int {
		x, _ := a.NodeKey()
		y, _ := b.NodeKey()
		return slices.Compare(x[:], y[:])
	})
	return others[0], others[1:]
}

func clusterDKEK(p *proctest.Cluster) api.DKEK {
	p.T.Helper()
	status, _, err := p.Client().Status(p.T.Context())
	if err != nil {
		p.T.Fatal(err)
	}
	return status.DKEK
}

// wrongCreates deals the DKEK while one node tells each lie, at each place among the holders.
// There must be no DKEK afterwards.
func wrongCreates(p *proctest.Cluster) {
	p.T.Helper()
	for _, lie := range createLies {
		for _, liar := range p.Nodes {
			liar.Lie(lie.name)
			code, _, said := p.TryRoute(nil, "--timeout", proctest.SettleTime.String(), "create", "--reason", "first deal")
			if want := strings.ReplaceAll(lie.says, "%s", liar.Name); code != 1 || !regexp.MustCompile(want).MatchString(said) {
				p.T.Errorf("%s by %s: exit %d, want %q in %s", lie.name, liar.Name, code, want, said)
			}
			if d := clusterDKEK(p); d.KCV != "" {
				p.T.Errorf("%s by %s: there is a DKEK: %+v", lie.name, liar.Name, d)
			}
			liar.Lie("")
		}
	}
}

// wrongSecret reshares while one dealer deals something else than its share, and reports that a
// device found it right. The check value reveals that, the sharing in force stays, and the next
// reshare finds dealers without the liar.
func wrongSecret(p *proctest.Cluster, liar *proctest.Node, honest []*proctest.Node, before api.DKEK) {
	p.T.Helper()
	liar.Lie(reshareLie)
	defer liar.Lie("")
	shares := map[*proctest.Node][]string{}
	for _, n := range honest {
		shares[n] = n.Shares()
	}
	for range p.Nodes {
		said, code := tryReshare(p)
		if code == 0 {
			if now := clusterDKEK(p); now.Epoch == before.Epoch || now.KCV != before.KCV {
				p.T.Errorf("after the reshare: %+v", now)
			}
			return
		}
		if !strings.Contains(said, "wrong check value") || !strings.Contains(said, liar.Name) {
			p.T.Errorf("what %s dealt: %s", liar.Name, said)
		}
		if now := clusterDKEK(p); now.Epoch != before.Epoch {
			p.T.Errorf("the sharing in force is another one: %+v", now)
		}
		for _, n := range honest {
			for _, share := range shares[n] {
				if !slices.Contains(n.Shares(), share) {
					p.T.Errorf("%s has given up its share %s", n.Name, share)
				}
			}
		}
	}
	p.T.Error("no dealers were found without the liar")
}

// tryReshare opens a reshare, and returns its output and exit code.
func tryReshare(p *proctest.Cluster) (string, int) {
	p.T.Helper()
	code, printed, said := p.TryRoute(nil, "--timeout", proctest.SettleTime.String(), "reshare", "--reason", "somebody is suspected")
	return printed + said, code
}

// wrongShare fills a blank device while the first holder that is asked sends something else
// than its share. The device gets another holder's share.
func wrongShare(p *proctest.Cluster, liar, target, other *proctest.Node, lie, says string, public crypto.PublicKey) {
	p.T.Helper()
	p.Nodectl(nil, "device", "wipe", "--node", target.Name, "--yes")
	liar.Lie(lie)
	defer liar.Lie("")
	p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "device", "replace", "--node", target.Name, "--reason", "it was wiped", "--wait")
	var list api.Ceremonies
	p.Eventually("the ceremony has ended", func(ctx context.Context) error {
		_, err := p.Client().Do(ctx, api.CeremonyList, api.CeremonyListQuery{Limit: 1}, &list)
		return err
	})
	newest := list.Ceremonies[0]
	if got := newest.Detail; strings.Contains(got, liar.Name) != (says != "") || !strings.Contains(got, says) {
		p.T.Errorf("%s: the liar %s, and the record says %q", lie, liar.Name, got)
	}
	id, _ := other.NodeKey()
	if audit := p.Nodectl(target, "audit", "-o", "json"); !released(audit, newest.ID, id.String()) {
		p.T.Errorf("%s: %s was not asked", lie, other.Name)
	}
	p.AwaitSignature(target, "kept", public)
}

// released reports whether the audit records of a ceremony have a holder's release.
func released(audit, ceremony, holder string) bool {
	var page api.Audit
	return json.Unmarshal([]byte(audit), &page) == nil && slices.ContainsFunc(page.Records, func(r api.AuditRecord) bool {
		return r.Action == "share.release" && r.Target == ceremony && strings.Contains(r.Detail, holder+" to ")
	})
}
