package ceremony_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/dkek/escrow"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// keepers are the people of an escrow, with their age keys.
type keepers struct {
	people     []fsm.EscrowPerson
	identities map[string]*age.X25519Identity
}

// newKeepers returns people whose files are written at these members, in turn.
func newKeepers(t *testing.T, names []string, writers ...*nodetest.Member) keepers {
	t.Helper()
	k := keepers{identities: map[string]*age.X25519Identity{}}
	for i, name := range names {
		identity, err := testage.GenerateIdentity()
		if err != nil {
			t.Fatal(err)
		}
		k.identities[name] = identity
		p := fsm.EscrowPerson{Name: name, Recipient: identity.Recipient().String()}
		if len(writers) > 0 {
			p.Writer = writers[i%len(writers)].ID()
		}
		k.people = append(k.people, p)
	}
	return k
}

func openEscrow(t *testing.T, m *nodetest.Member, k keepers, options node.CeremonyOptions) fsm.CeremonyID {
	t.Helper()
	opened, err := clustertest.CeremoniesOf(m.Node).OpenEscrow(t.Context(), k.people, options)
	if err != nil {
		t.Fatal(err)
	}
	return opened.ID
}

func memberOf(c *nodetest.Cluster, id dkek.NodeID) *nodetest.Member {
	return c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == id })]
}

// dealersOf returns the members that deal in an escrow.
func dealersOf(c *nodetest.Cluster, id fsm.CeremonyID) (members []*nodetest.Member) {
	c.T.Helper()
	info, err := c.Leader().Ceremony(c.T.Context(), id)
	if err != nil {
		c.T.Fatal(err)
	}
	for _, d := range info.Terms.Escrow.Plan.Dealers {
		members = append(members, memberOf(c, d.Node))
	}
	return members
}

// escrowFile makes a person's file, after all dealers have dealt.
func escrowFile(c *nodetest.Cluster, id fsm.CeremonyID, name string) (content []byte, at *nodetest.Member) {
	c.T.Helper()
	info, err := c.Leader().Ceremony(c.T.Context(), id)
	if err != nil {
		c.T.Fatal(err)
	}
	person, _ := info.Terms.Escrow.Person(name)
	at = memberOf(c, person.Writer)
	c.Eventually("the file of "+name, func() bool {
		var err error
		if content, err = clustertest.CeremoniesOf(at.Node).BuildEscrowFile(c.T.Context(), clustertest.Self(at.Node), id, name); err != nil &&
			!errors.Is(err, fsm.WrongState) && !errors.Is(err, fsm.NotFound) {
			c.T.Fatalf("%s: %v", at.Name, err)
		}
		return err == nil
	})
	return content, at
}

// keep makes a person's file and records it.
func keep(c *nodetest.Cluster, id fsm.CeremonyID, name string) []byte {
	c.T.Helper()
	content, at := escrowFile(c, id, name)
	if err := clustertest.CeremoniesOf(at.Node).RecordFileWritten(c.T.Context(), id, name, sha256.Sum256(content)); err != nil {
		c.T.Fatalf("%s: %v", at.Name, err)
	}
	return content
}

// together returns the check value of the XOR of what these people's files contribute.
func (k keepers) together(t *testing.T, files map[string][]byte, with ...string) dkek.KCV {
	t.Helper()
	var partials []*dkek.Secret
	for _, name := range with {
		f, err := escrow.Parse(files[name])
		if err != nil {
			t.Fatal(err)
		}
		share, err := f.Open(k.identities[name])
		if err != nil {
			t.Fatal(err)
		}
		partial, err := f.ComputePartial(share, with)
		if err != nil {
			t.Fatal(err)
		}
		partials = append(partials, partial)
	}
	whole, err := dkek.CombineXORShares(partials)
	if err != nil {
		t.Fatal(err)
	}
	return dkek.KCVOf(whole)
}

// Any two of three people can put the DKEK together from files of one dealing. The files
// were written at the nodes that the operators approved.
func TestEscrow(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 5, nodetest.Options{Operators: 2, Approvals: 2})
		proven, _ := c.Leader().View().ProvenSharing()
		k := newKeepers(t, []string{"alice", "bob", "carol"}, c.Members[4], c.Members[0])
		id := openEscrow(t, c.Leader(), k, node.CeremonyOptions{Reason: "for the vault", Threshold: 2})
		c.Approve(id, 2)
		files := map[string][]byte{}
		for name := range k.identities {
			first, at := escrowFile(c, id, name)
			files[name] = keep(c, id, name)
			if bytes.Equal(first, files[name]) {
				t.Error("a file that was requested again is encrypted the same way")
			}
			hash := dkek.Hash(sha256.Sum256(files[name]))
			if _, err := clustertest.CeremoniesOf(at.Node).BuildEscrowFile(t.Context(), clustertest.Self(at.Node), id, name); !errors.Is(err, fsm.Exists) &&
				!errors.Is(err, fsm.WrongState) {
				t.Errorf("after it is recorded: %v", err)
			}
			if err := clustertest.CeremoniesOf(at.Node).RecordFileWritten(t.Context(), id, name, hash); err != nil {
				t.Errorf("recorded again: %v", err)
			}
			if err := clustertest.CeremoniesOf(at.Node).RecordFileWritten(t.Context(), id, name, dkek.Hash{1}); !errors.Is(err, fsm.Exists) &&
				!errors.Is(err, fsm.WrongState) {
				t.Errorf("another one is recorded: %v", err)
			}
		}
		c.Done(id)
		for _, with := range [][]string{{"alice", "bob"}, {"carol", "bob"}, {"alice", "carol"}} {
			if kcv := k.together(t, files, with...); kcv != proven.KCV {
				t.Errorf("%v have the check value %v, want %v", with, kcv, proven.KCV)
			}
		}
		row := clustertest.AwaitEnd(c, id)
		f, err := escrow.Parse(files["bob"])
		cluster, _ := c.Leader().View().Cluster()
		if err != nil || f.ClusterName != cluster.Name || f.Sharing.Plan.Cluster != cluster.ID || f.PersonName != "bob" || f.Ceremony != [16]byte(id) ||
			f.Time != row.Time ||
			f.Person().Recipient != k.identities["bob"].Recipient().String() || f.Sharing.Plan.KCV != proven.KCV {
			t.Errorf("%+v: %v", f, err)
		}
		if !strings.Contains(row.Detail, f.SharingHash().String()) {
			t.Errorf("it ended with %q, and the files are of %v", row.Detail, f.SharingHash())
		}
		if len(row.Releases) != 6 || len(row.Dealings) != 3 { // three dealers, two nodes that write
			t.Errorf("%d releases of %d dealers", len(row.Releases), len(row.Dealings))
		}
		for _, m := range dealersOf(c, id) {
			notes, err := m.Releases()
			if last := notes[len(notes)-1]; err != nil || last.Ceremony != id || last.Purpose != fsm.ReleaseEscrow {
				t.Errorf("%s's own record ends with %+v: %v", m.Name, last, err)
			}
		}
		if cluster.ReshareDue != "" || cluster.Epoch != proven.Plan.Epoch {
			t.Errorf("epoch %d, a reshare is due: %q", cluster.Epoch, cluster.ReshareDue)
		}
	})
}

// If no node is named, the file is written where the escrow was opened.
func TestEscrowAtTheOpener(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m := c.Follower()
		id := openEscrow(t, m, newKeepers(t, []string{"a", "b"}), node.CeremonyOptions{Threshold: 2})
		info, err := m.Ceremony(t.Context(), id)
		if err != nil || info.Terms.Escrow.People[0].Writer != m.ID() || info.Terms.Escrow.People[1].Writer != m.ID() {
			t.Errorf("%+v: %v", info, err)
		}
	})
}

func TestEscrowsThatAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var fast atomic.Int64
		c := nodetest.StartWith(t, 3, nodetest.Options{Now: func(member int) time.Time {
			if member == 0 {
				return time.Now().Add(time.Duration(fast.Load()))
			}
			return time.Now()
		}})
		m, outside := c.Members[0], c.Members[2]
		k := newKeepers(t, []string{"alice", "bob"}, m, c.Members[1])
		for name, change := range map[string]func(k *keepers, o *node.CeremonyOptions){
			"one of three": func(k *keepers, o *node.CeremonyOptions) {
				k.people, o.Threshold = newKeepers(t, []string{"alice", "bob", "carol"}).people, 1
			},
			"no threshold":   func(_ *keepers, o *node.CeremonyOptions) { o.Threshold = 0 },
			"three of two":   func(_ *keepers, o *node.CeremonyOptions) { o.Threshold = 3 },
			"nobody":         func(k *keepers, _ *node.CeremonyOptions) { k.people = nil },
			"one name twice": func(k *keepers, _ *node.CeremonyOptions) { k.people[1].Name = k.people[0].Name },
			"one key twice":  func(k *keepers, _ *node.CeremonyOptions) { k.people[1].Recipient = k.people[0].Recipient },
			"a mistyped key": func(k *keepers, _ *node.CeremonyOptions) {
				k.people[1].Recipient = k.people[1].Recipient[:61] + strings.Trim("qp", k.people[1].Recipient[61:])[:1]
			},
		} {
			bad, options := keepers{people: slices.Clone(k.people)}, node.CeremonyOptions{Threshold: 2}
			change(&bad, &options)
			if _, err := clustertest.CeremoniesOf(m.Node).OpenEscrow(t.Context(), bad.people, options); !errors.Is(err, fsm.BadRequest) {
				t.Errorf("%s: %v", name, err)
			}
		}
		refused := func(at *nodetest.Member, id fsm.CeremonyID, name string, code fsm.Code, says string) {
			t.Helper()
			file, err := clustertest.CeremoniesOf(at.Node).BuildEscrowFile(t.Context(), clustertest.Self(at.Node), id, name)
			if !errors.Is(err, code) || !strings.Contains(err.Error(), says) || file != nil {
				t.Errorf("%d bytes, %v: want %s and %q", len(file), err, code, says)
			}
		}
		refused(m, fsm.CeremonyID{1}, "alice", fsm.NotFound, "was not found")
		id := openEscrow(t, m, k, node.CeremonyOptions{Threshold: 2})
		refused(m, id, "alice", fsm.WrongState, "waiting for approvals")
		if _, err := askEscrow(t.Context(), m.Node, dealersOf(c, id)[1].ID(), id, "alice"); err == nil {
			t.Error("a dealer gives what nobody approved")
		}
		c.Approve(id, 1)
		for name := range k.identities {
			escrowFile(c, id, name)
		}
		refused(outside, id, "alice", fsm.NotAllowed, "includes no file")
		refused(m, id, "bob", fsm.NotAllowed, "includes no file")
		refused(m, id, "mallory", fsm.NotAllowed, "includes no file")
		for _, dealer := range dealersOf(c, id) {
			if dealer != outside {
				if part, err := askEscrow(t.Context(), outside.Node, dealer.ID(), id, "alice"); err == nil {
					t.Errorf("%s gives %d bytes to a node that writes nothing", dealer.Name, len(part))
				}
			}
		}
		fast.Store(int64(2 * time.Hour))
		refused(m, id, "alice", fsm.Expired, "by the clock of "+m.Name)
		fast.Store(0)
		if err := clustertest.CeremoniesOf(outside.Node).RecordFileWritten(t.Context(), id, "alice", dkek.Hash{1}); !errors.Is(err, fsm.NotAllowed) {
			t.Errorf("written by another node: %v", err)
		}
		if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) != 4 || len(row.Files) != 0 {
			t.Errorf("%d releases, %d files", len(row.Releases), len(row.Files))
		}
	})
}

// A dealer does not trust the log about an approval: it checks the signatures of the
// operators that it has pinned.
func TestNothingIsEscrowedUnapproved(t *testing.T) {
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id := openEscrow(t, c.Leader(), newKeepers(t, []string{"alice", "bob"}), node.CeremonyOptions{Threshold: 2})
		for _, m := range c.Members {
			c.Eventually("it is known", func() bool { _, ok := m.View().Ceremony(id); return ok })
			row, _ := m.View().Ceremony(id)
			row.Approved = 1
			row.Approvals = []fsm.Approval{{Operator: nodetest.NewOperator("mallory").Public().Fingerprint(), Signature: make([]byte, 64)}}
		}
		virtualtime.Sleep(time.Minute)
		for _, m := range c.Members {
			if row, _ := m.View().Ceremony(id); len(row.Dealings) > 0 || len(row.Releases) > 0 {
				t.Errorf("%s: %d dealings, %d releases", m.Name, len(row.Dealings), len(row.Releases))
			}
			if file, err := clustertest.CeremoniesOf(m.Node).BuildEscrowFile(t.Context(), clustertest.Self(m.Node), id, "alice"); err == nil {
				t.Errorf("%s: %d bytes", m.Name, len(file))
			}
		}
	})
}

// If a dealer encrypts something else than it committed to, the person finds it, and the
// dealer is named. The node that writes the file cannot see it.
func TestDealerLiesToAPerson(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		k := newKeepers(t, []string{"alice", "bob"}, c.Members[0])
		id := openEscrow(t, c.Leader(), k, node.CeremonyOptions{Threshold: 2})
		liars := slices.DeleteFunc(dealersOf(c, id), func(m *nodetest.Member) bool { return m == c.Members[0] })
		liar := liars[0]
		lieToPeople(liar.Node, func(p fsm.EscrowPerson, ciphertext []byte) []byte {
			if p.Name != "alice" {
				return ciphertext
			}
			var out bytes.Buffer
			w, err := age.Encrypt(&out, k.identities["alice"].Recipient())
			if err == nil {
				_, err = w.Write(bytes.Repeat([]byte{7}, 49))
			}
			if err := errors.Join(err, w.Close()); err != nil {
				t.Error(err)
			}
			return out.Bytes()
		})
		c.Approve(id, 1)
		for name, bad := range map[string]bool{"alice": true, "bob": false} {
			f, err := escrow.Parse(keep(c, id, name))
			if err != nil {
				t.Fatal(err)
			}
			_, err = f.Open(k.identities[name])
			var refused *dkek.ShareError
			if bad != errors.As(err, &refused) || bad && (refused.Reason != dkek.Forged || refused.Dealer != liar.ID()) {
				t.Errorf("%s: %v, and the liar is %v", name, err, liar.ID())
			}
		}
		c.Done(id)

		liar.Crash()
		virtualtime.Sleep(time.Minute)
		id = openEscrow(t, c.Leader(), k, node.CeremonyOptions{Threshold: 2})
		c.Approve(id, 1)
		files := map[string][]byte{"alice": keep(c, id, "alice"), "bob": keep(c, id, "bob")}
		if proven, _ := c.Leader().View().ProvenSharing(); k.together(t, files, "alice", "bob") != proven.KCV {
			t.Error("the escrow without that dealer is not of the DKEK")
		}
	})
}

// A dealer that deals another secret than its partial passes all checks of a single file.
// Only the files together show it.
func TestDealerDealsPeopleAnotherSecret(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		proven, _ := c.Leader().View().ProvenSharing()
		k := newKeepers(t, []string{"alice", "bob"})
		id := openEscrow(t, c.Leader(), k, node.CeremonyOptions{Threshold: 2})
		liar := dealersOf(c, id)[0]
		c.Eventually("it is known", func() bool { _, ok := liar.View().Ceremony(id); return ok })
		if err := dealWrongly(liar.Node); err != nil {
			t.Fatal(err)
		}
		c.Approve(id, 1)
		files := map[string][]byte{}
		for name := range k.identities {
			files[name] = keep(c, id, name)
		}
		c.Done(id)
		if kcv := k.together(t, files, "alice", "bob"); kcv == proven.KCV {
			t.Error("the liar dealt its partial")
		}
	})
}

// Rows 39a to 39f of the crash table. What a dealer dealt is lost with it, and so is the
// escrow, unless nothing was recorded yet. A node that only writes starts again.
func TestCrashInEscrow(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, row := range clustertest.SampleRows(t, []struct {
		point   string
		dealer  bool
		outcome fsm.Outcome
	}{
		{"dealt", true, fsm.OutcomeSuccess},
		{"dealing recorded", true, fsm.OutcomeLost},
		{"release committed", true, fsm.OutcomeLost},
		{"release recorded", true, fsm.OutcomeLost},
		{"part fetched", false, fsm.OutcomeSuccess},
		{"file written", false, fsm.OutcomeSuccess},
	}) {
		t.Run(row.point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				proven, _ := c.Leader().View().ProvenSharing()
				writes := memberOf(c, proven.Plan.Holders[2].Node) // the first two holders deal
				k := newKeepers(t, []string{"alice", "bob"}, writes)
				id := openEscrow(t, c.Leader(), k, node.CeremonyOptions{Threshold: 2})
				victim := writes
				if row.dealer {
					victim = dealersOf(c, id)[0]
				}
				s := clustertest.HoldAt(victim, row.point)
				c.Approve(id, 1)
				ctx, die := context.WithCancel(t.Context())
				failed := make(chan error, 1)
				go func(n *node.Node) {
					for ctx.Err() == nil && !s.Reached.Load() {
						if content, err := clustertest.CeremoniesOf(n).BuildEscrowFile(ctx, clustertest.Self(n), id, "alice"); err == nil {
							if err = clustertest.CeremoniesOf(n).RecordFileWritten(ctx, id, "alice", sha256.Sum256(content)); err == nil {
								failed <- nil
								return
							}
						}
						time.Sleep(time.Second)
					}
					failed <- errors.New("held")
				}(writes.Node)
				c.Eventually("it gets there", s.Reached.Load)
				die()
				if err := <-failed; err == nil {
					t.Error("a file counts though a node was held before")
				}
				victim.Restart()
				if row.outcome != fsm.OutcomeSuccess {
					end := clustertest.AwaitEnd(c, id)
					if end.Outcome != row.outcome {
						t.Errorf("it ended as %s: %s", end.Outcome, end.Detail)
					}
					cluster, _ := c.Leader().View().Cluster()
					if due := cluster.ReshareDue != ""; due != (len(end.Releases) > 0) {
						t.Errorf("%d releases, and a reshare is due: %q", len(end.Releases), cluster.ReshareDue)
					}
					id = openEscrow(t, c.Leader(), k, node.CeremonyOptions{Threshold: 2}) // again, in another escrow
					c.Approve(id, 1)
				}
				files := map[string][]byte{"alice": keep(c, id, "alice"), "bob": keep(c, id, "bob")}
				c.Done(id)
				if kcv := k.together(t, files, "alice", "bob"); kcv != proven.KCV {
					t.Errorf("check value %v, want %v", kcv, proven.KCV)
				}
			})
		})
	}
}

// The files of an escrow that expires half way name the ceremony that they belong to.
func TestEscrowThatExpires(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		k := newKeepers(t, []string{"alice", "bob"})
		id := openEscrow(t, c.Leader(), k, node.CeremonyOptions{Expires: time.Minute, Threshold: 2})
		c.Approve(id, 1)
		half := keep(c, id, "alice")
		virtualtime.Sleep(2 * time.Minute)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeExpired {
			t.Fatalf("it ended as %s", row.Outcome)
		}
		if cluster, _ := c.Leader().View().Cluster(); !strings.Contains(cluster.ReshareDue, id.String()) {
			t.Errorf("no reshare is due: %q", cluster.ReshareDue)
		}
		if f, err := escrow.Parse(half); err != nil || f.Ceremony != [16]byte(id) {
			t.Errorf("%+v: %v", f, err)
		}
	})
}

// lieToPeople makes the node encrypt something else to people than it dealt: its honest
// answer, changed and signed again.
func lieToPeople(n *node.Node, change func(q fsm.EscrowPerson, ciphertext []byte) []byte) {
	local.Handle(clustertest.LocalOf(n), ceremony.MethodEscrow,
		func(ctx context.Context, from *fsm.Member, q ceremony.EscrowRequest) (ceremony.ShareResponse, error) {
			answer, err := clustertest.CeremoniesOf(n).HandleEscrow(ctx, from, q)
			if err != nil {
				return answer, err
			}
			a, sharing, person, err := clustertest.CeremoniesOf(n).AuthoriseEscrowFile(clustertest.LocalOf(n).View(), from.ID, q.Ceremony, q.Person)
			if err != nil {
				return answer, err
			}
			transcript, err := a.EscrowTranscript(clustertest.LocalOf(n).ID(), from.ID, sharing, person)
			if err != nil {
				return answer, err
			}
			answer.Sealed = change(person, answer.Sealed)
			answer.Signature, err = fsm.SignMessage(clustertest.LocalOf(n).CurrentKey().Signer, fsm.DomainRelease,
				ceremony.ReleaseMessage(transcript, answer.Sealed))
			return answer, err
		})
}

// askEscrow requests from a dealer what it encrypts to a person.
func askEscrow(ctx context.Context, n *node.Node, dealer dkek.NodeID, id fsm.CeremonyID, person string) (ciphertext []byte, err error) {
	var answer ceremony.ShareResponse
	err = clustertest.LocalOf(n).CallMember(ctx, dealer, ceremony.MethodEscrow, ceremony.EscrowRequest{Ceremony: id, Person: person}, &answer)
	return answer.Sealed, err
}
