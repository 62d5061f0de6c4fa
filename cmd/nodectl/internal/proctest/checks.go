package proctest

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// AwaitDestroyed waits until at least this many acknowledged versions are destroyed, and returns all that are.
func (l *Ledger) AwaitDestroyed(p *Cluster, least int) (gone []*ackedKey) {
	l.t.Helper()
	p.Eventually("enough versions are destroyed", func(context.Context) error {
		versions := l.versions(p.Client())
		remains := func(k *ackedKey) bool { return versions[k.ref].State != api.VersionDestroyed }
		if gone = slices.DeleteFunc(slices.Clone(l.acked), remains); len(gone) < least {
			return fmt.Errorf("%d of %d", len(gone), least)
		}
		return nil
	})
	return gone
}

// CheckDestroyed asks every node to use each destroyed version, which must fail. There must be at least this many.
func (l *Ledger) CheckDestroyed(p *Cluster, least int) {
	l.t.Helper()
	gone := l.AwaitDestroyed(p, least)
	var nodes sync.WaitGroup
	for _, n := range p.Nodes {
		c := p.Client(n)
		nodes.Go(func() {
			for _, k := range gone {
				if err := l.answer(l.t.Context(), c, k); !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
					l.t.Errorf("%s was destroyed, and %s says %v", k.ref, n.Name, err)
				}
			}
		})
	}
	nodes.Wait()
}

// AwaitAgreement waits until all nodes have the same state, down to the digest, and every device holds
// exactly the keys of the cluster. It returns the versions that are not destroyed.
func (p *Cluster) AwaitAgreement() map[string]api.KeyVersion {
	p.T.Helper()
	var keys map[string]api.KeyVersion
	p.Eventually("all nodes agree and every device holds every key", func(ctx context.Context) error {
		var heads []string
		for i, n := range p.Nodes {
			c := p.Client(n)
			mine := map[string]api.KeyVersion{}
			for key, err := range c.Keys(ctx, api.KeyListQuery{Limit: api.MaxPage}) {
				if err != nil {
					return err
				}
				for _, v := range key.Versions {
					if v.Gone() {
						continue
					}
					slices.Sort(v.HeldBy)
					mine[fmt.Sprintf("%s@%d", key.Name, v.Number)] = v
				}
			}
			if same := func(a, b api.KeyVersion) bool {
				return a.State == b.State && bytes.Equal(a.Public, b.Public) &&
					slices.Equal(a.HeldBy, b.HeldBy) && a.CreatedAt.Equal(b.CreatedAt)
			}; i > 0 && !maps.EqualFunc(keys, mine, same) {
				return fmt.Errorf("%s lists other keys than %s", n.Name, p.Nodes[0].Name)
			}
			keys = mine
			var d api.DeviceDetails
			if _, err := c.Do(ctx, api.DeviceInfo, api.DeviceQuery{Node: n.Name}, &d); err != nil {
				return err
			}
			objects := d.Slots - d.FreeSlots
			if d.FreeSlots < 0 { // a card does not tell how many are free
				objects = d.Keys + len(d.Aside)
			}
			supported := 0
			for _, v := range keys {
				if slices.Contains(d.BlobKinds, v.BlobKind) { // in a cluster with one kind of device these are all keys
					supported++
				}
			}
			if objects != supported || d.Keys != supported {
				return fmt.Errorf("%d versions; %s holds %d of them and %d objects: %+v, %+v",
					len(keys), n.Name, d.Keys, objects, d, d.Restored)
			}
			head, err := AuditHead(p, n)
			if err != nil {
				return err
			}
			status, _, err := c.Status(ctx)
			if err != nil {
				return err
			}
			heads = append(heads, fmt.Sprintf("%s, state %d %s", head, status.Node.Applied, status.Node.Digest))
		}
		if len(slices.Compact(heads)) != 1 {
			return fmt.Errorf("audit chains and states end with %v", heads)
		}
		return nil
	})
	return keys
}

// AuditHead verifies a node's whole audit chain, and returns its head.
func AuditHead(p *Cluster, n *Node) (string, error) {
	var audit api.Audit
	if err := json.Unmarshal([]byte(p.Nodectl(n, "audit", "-o", "json")), &audit); err != nil {
		return "", err
	}
	var previous [32]byte
	var decodeErr error
	if len(audit.Records) == 0 {
		return "", fmt.Errorf("%s has no audit", n.Name)
	}
	// A node that joined late has only the records that were then in the state. See fsm.MaxAuditRecords.
	if first := audit.Records[0]; first.Seq != 1 {
		if !n.JoinedLate || len(audit.Records) < fsm.MaxAuditRecords {
			return "", fmt.Errorf("the audit of %s begins with record %d and has %d",
				n.Name, first.Seq, len(audit.Records))
		}
		if _, err := hex.Decode(previous[:], []byte(first.Hash)); err != nil {
			return "", err
		}
		audit.Records = audit.Records[1:]
	}
	head, err := fsm.VerifyAuditChain(previous, func(yield func(*fsm.AuditRecord) bool) {
		for _, r := range audit.Records {
			record := &fsm.AuditRecord{
				Seq: r.Seq, Index: r.Index, Time: r.At.UnixMilli(), Action: strings.ReplaceAll(r.Action, ".", " "),
				Target: r.Target, Detail: r.Detail, Previous: previous,
			}
			_, actorErr := hex.Decode(record.Actor.Who[:], []byte(r.Actor))
			_, nodeErr := hex.Decode(record.Actor.Node[:], []byte(r.Node))
			_, hashErr := hex.Decode(record.Hash[:], []byte(r.Hash))
			if decodeErr = errors.Join(actorErr, nodeErr, hashErr); decodeErr != nil || !yield(record) {
				return
			}
			previous = record.Hash
		}
	})
	if err == nil && head.String() != audit.Head {
		err = fmt.Errorf("the chain of %s ends with %s, not %s", n.Name, head, audit.Head)
	}
	return audit.Head, errors.Join(err, decodeErr)
}

// reviveClients is how many clients enable keys at the same time. One alone would wait for each.
const reviveClients = 16

// EnableAll enables every key that is not destroyed, so that it can be proven.
func (l *Ledger) EnableAll(p *Cluster) {
	l.t.Helper()
	c := p.Client()
	versions := l.versions(c)
	names, all := make(chan string), map[string]string{} // by name, the route that the key's state needs
	for ref, v := range versions {
		name, _, _ := strings.Cut(ref, "@")
		if route := map[string]string{
			api.VersionDisabled: api.KeyEnable, api.VersionPending: api.KeyUndelete,
		}[v.State]; route != "" {
			all[name] = route
		}
	}
	var clients sync.WaitGroup
	for range reviveClients {
		clients.Go(func() {
			for name := range names {
				// An undeleted key may have been disabled before its deletion.
				for _, route := range []string{all[name], api.KeyEnable} {
					_, err := c.Do(l.t.Context(), route, api.KeyRequest{Key: name}, new(api.Key))
					if err != nil && !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
						l.t.Errorf("%s %s: %v", route, name, err)
					}
				}
			}
		})
	}
	for name := range all {
		names <- name
	}
	close(names)
	clients.Wait()
}

// versions lists every version from the newest state. A node without a leader answers from an
// older state, and says so.
func (l *Ledger) versions(c *client.Client) map[string]api.KeyVersion {
	l.t.Helper()
	versions := map[string]api.KeyVersion{}
	Eventually(l.t, "the newest state is listed", func(ctx context.Context) error {
		for query := (api.KeyListQuery{Limit: api.MaxPage}); ; {
			var page api.Keys
			answer, err := c.Do(ctx, api.KeyList, query, &page)
			if err != nil {
				return err
			}
			if answer.StateAge != 0 {
				return fmt.Errorf("%s answers from a state that is %v old", answer.Node, answer.StateAge)
			}
			for _, key := range page.Keys {
				for _, v := range key.Versions {
					versions[fmt.Sprintf("%s@%d", key.Name, v.Number)] = v
				}
			}
			if page.Next == "" {
				return nil
			}
			query.After = page.Next
		}
	})
	return versions
}

// CheckStates compares the state of each version, before keys are enabled again, with what its
// client was told.
func (l *Ledger) CheckStates(p *Cluster) {
	l.t.Helper()
	versions := l.versions(p.Client())
	for _, k := range l.acked {
		if v, ok := versions[k.ref]; ok && stateBits[v.State]&k.key.may.Load() == 0 {
			l.t.Errorf("%s is %s, which it cannot be (%#b)", k.ref, v.State, k.key.may.Load())
		}
	}
}

// Compare compares what the clients were told with the keys that exist. By then all are enabled
// or destroyed.
func (l *Ledger) Compare(keys map[string]api.KeyVersion) {
	acked := map[string]bool{}
	for _, k := range l.acked {
		acked[k.ref] = true
		v, ok := keys[k.ref]
		switch {
		case !ok && k.key.may.Load()&stateBits[api.VersionDestroyed] == 0:
			l.t.Errorf("LOST: %s was acknowledged", k.ref)
		case ok && !bytes.Equal(v.Public, k.public):
			l.t.Errorf("%s was acknowledged with the public key %x and has %x", k.ref, k.public, v.Public)
		}
	}
	l.acked = slices.DeleteFunc(l.acked, func(k *ackedKey) bool { return keys[k.ref].State == "" })
	for ref, v := range keys {
		name, _, _ := strings.Cut(ref, "@")
		if !acked[ref] && !l.unknown[ref] && strings.HasPrefix(name, l.Folder+"/") {
			l.t.Errorf("%s is there and nobody asked for it", ref)
		}
		if v.State != api.VersionEnabled {
			l.t.Errorf("%s is %s", ref, v.State)
		}
		if !acked[ref] { // made although its client got an error, or made by a rival: it must be whole
			k := &ackedKey{ref: ref, name: name, public: v.Public}
			public, _ := x509.ParsePKIXPublicKey(v.Public) // an AES key has none
			if _, ok := public.(ed25519.PublicKey); ok {
				k.typ = "ed25519"
			}
			l.acked = append(l.acked, k)
		}
	}
}

// CheckKeysUsable uses each key at each node.
func (l *Ledger) CheckKeysUsable(p *Cluster) {
	var nodes sync.WaitGroup
	for _, n := range p.Nodes {
		c := p.Client(n)
		nodes.Go(func() {
			for _, k := range l.acked {
				if err := l.use(l.t.Context(), c, k); err != nil {
					l.t.Errorf("%s at %s: %v", k.ref, n.Name, err)
				}
			}
		})
	}
	nodes.Wait()
}

// CheckDevices stops the nodes and opens their devices directly. There must be one object for each
// version, and nothing else. It also checks the nodes' logs.
func (p *Cluster) CheckDevices(keys map[string]api.KeyVersion) {
	p.T.Helper()
	publics := map[string]int{}
	for _, v := range keys {
		publics[string(v.Public)]++
	}
	for _, n := range p.Nodes {
		n.Stop()
		log, err := os.ReadFile(n.LogFile())
		if err != nil {
			p.T.Fatal(err)
		}
		for _, forbidden := range []string{"panic:", "state differs", "fatal error:", "WARNING: DATA RACE"} {
			if bytes.Contains(log, []byte(forbidden)) {
				p.T.Errorf("%s said %q\n%s", n.Name, forbidden, n.LogTail())
			}
		}
		here := map[string]int{}
		for _, o := range n.Objects() {
			var public []byte
			if o.Public != nil {
				if public, err = x509.MarshalPKIXPublicKey(o.Public); err != nil {
					p.T.Fatal(err)
				}
			}
			here[string(public)]++
		}
		if !maps.Equal(here, publics) {
			p.T.Errorf("the device of %s does not hold exactly the %d keys of the cluster", n.Name, len(keys))
		}
	}
}
