package ceremony_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// exporters returns the members that an export names, in its order.
func exporters(c *nodetest.Cluster, id fsm.CeremonyID) []*nodetest.Member {
	c.T.Helper()
	info, err := c.Leader().Ceremony(c.T.Context(), id)
	if err != nil {
		c.T.Fatal(err)
	}
	var members []*nodetest.Member
	for _, id := range info.Terms.Quorum {
		members = append(members, c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == id })])
	}
	return members
}

// The t files of t nodes are the DKEK for any card; one fewer give nothing.
func TestExport(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.StartWith(t, 5, nodetest.Options{Operators: 2, Approvals: 2})
		proven, _ := c.Leader().View().ProvenSharing()
		id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{Reason: "to cards", Holders: nodesOf(proven.Plan.Holders[2:])})
		c.Approve(id, 2)
		var shares []*dkek.Secret
		for _, m := range exporters(c, id) {
			file, share := clustertest.ExportShare(c, m)
			if len(file) != keyblob.ShareFile {
				t.Errorf("%s wrote %d bytes", m.Name, len(file))
			}
			shares = append(shares, share)
			clustertest.ConfirmWritten(c, m, id)
		}
		c.Done(id)
		clustertest.ConfirmWritten(c, exporters(c, id)[0], id) // again, from a node that does not know about it yet
		if err := clustertest.CeremoniesOf(exporters(c, id)[0].Node).RecordFileWritten(t.Context(), id, "", dkek.Hash{2}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("another file after the end: %v", err)
		}
		whole, err := dkek.CombineXORShares(shares)
		if err != nil || len(shares) != 3 || dkek.KCVOf(whole) != proven.KCV {
			t.Fatalf("%d files, check value %v, want %v: %v", len(shares), dkek.KCVOf(whole), proven.KCV, err)
		}
		if fewer, err := dkek.CombineXORShares(shares[1:]); err != nil || dkek.KCVOf(fewer) == proven.KCV {
			t.Errorf("two of three files have the check value: %v", err)
		}
		row, _ := c.Leader().View().Ceremony(id)
		if len(row.Releases) != 3 || len(row.Files) != 3 {
			t.Errorf("%d releases and %d files are recorded", len(row.Releases), len(row.Files))
		}
		for _, m := range exporters(c, id) {
			notes, err := m.Releases()
			if last := notes[len(notes)-1]; err != nil || last.Ceremony != id || last.Purpose != fsm.ReleaseExport || last.Recipient.Node != m.ID() {
				t.Errorf("%s's own record ends with %+v: %v", m.Name, last, err)
			}
		}
		if cluster, _ := c.Leader().View().Cluster(); cluster.ReshareDue != "" {
			t.Errorf("a reshare is due: %s", cluster.ReshareDue)
		}
	})
}

// A card with t shares accepts the files, and can then unwrap the cluster's keys.
func TestExportFillsACard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		clustertest.MakeKey(t, c.Leader(), "k")
		id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		blank := soft.NewMemory(soft.Options{})
		pin, soPIN := hsm.NewSecret([]byte(nodetest.PIN)), hsm.NewSecret([]byte(nodetest.SOPIN))
		if err := blank.Initialise(t.Context(), hsm.InitOptions{Label: "card", PIN: pin, SOPIN: soPIN, Shares: 2}); err != nil {
			t.Fatal(err)
		}
		if err := blank.Login(t.Context(), pin); err != nil {
			t.Fatal(err)
		}
		for _, m := range exporters(c, id) {
			_, share := clustertest.ExportShare(c, m)
			if _, err := blank.ImportShare(t.Context(), share); err != nil {
				t.Fatal(err)
			}
		}
		key, _ := c.Leader().View().Key("k")
		version, _ := c.Leader().View().Version(key.ID, 1)
		if _, err := blank.Unwrap(t.Context(), 1, version.Material.Blob, hsm.Attributes{}); err != nil {
			t.Errorf("the cluster's key does not come back in the card: %v", err)
		}
	})
}

func TestExportsThatAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var fast atomic.Int64
		c := nodetest.StartWith(t, 3, nodetest.Options{Now: func(member int) time.Time {
			if member == 0 {
				return time.Now().Add(time.Duration(fast.Load()))
			}
			return time.Now()
		}})
		key := secret.Random(keyblob.ShareKeySize)
		m, outside := c.Members[0], c.Members[2]
		refused := func(at *nodetest.Member, key *secret.Bytes, code fsm.Code, says string) {
			t.Helper()
			_, file, err := clustertest.CeremoniesOf(at.Node).ExportShare(t.Context(), clustertest.Self(at.Node), key)
			if !errors.Is(err, code) || !strings.Contains(err.Error(), says) || file != nil {
				t.Errorf("%d bytes, %v: want %s and %q", len(file), err, code, says)
			}
		}
		refused(m, key, fsm.NotFound, "no open DKEK export")
		if _, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDKEKExport(t.Context(),
			node.CeremonyOptions{Holders: []dkek.NodeID{m.ID()}}); !errors.Is(err, fsm.BadRequest) {
			t.Errorf("one holder: %v", err)
		}
		id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{Holders: []dkek.NodeID{m.ID(), c.Members[1].ID()}})
		c.Eventually("it is known", func() bool { _, ok := m.View().Ceremony(id); return ok })
		refused(m, key, fsm.WrongState, "waiting for approvals")
		c.Approve(id, 1)
		refused(outside, key, fsm.NotFound, "no open DKEK export includes "+outside.Name)
		refused(m, secret.Random(3), fsm.BadRequest, "56 bytes")
		fast.Store(int64(2 * time.Hour))
		refused(m, key, fsm.Expired, "by the clock of "+m.Name)
		fast.Store(0)
		if err := clustertest.CeremoniesOf(m.Node).RecordFileWritten(t.Context(), id, "", dkek.Hash{1}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("written before it was released: %v", err)
		}
		if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) != 0 {
			t.Fatalf("%d releases", len(row.Releases))
		}
		clustertest.ExportShare(c, m)
		clustertest.ExportShare(c, m) // the file was lost
		clustertest.ConfirmWritten(c, m, id)
		refused(m, key, fsm.Exists, "(SHA-256 "+dkek.Hash{1}.String()+"): keep it")
		if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) != 1 || row.Outcome != fsm.OutcomeOpen {
			t.Fatalf("%d releases, %s", len(row.Releases), row.Outcome)
		}
	})
}

// A holder does not trust the log about an approval: it checks the signatures of the
// operators that it has pinned, over exactly the bytes that name it.
func TestNothingIsExportedUnapproved(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	if clustertest.UnderRace {
		t.Skip("forges the state of running nodes: see clustertest.UnderRace")
	}
	for name, forge := range map[string]func(m *nodetest.Member, row *fsm.Ceremony){
		"nobody approved": func(_ *nodetest.Member, row *fsm.Ceremony) { row.Approved = 1 },
		"an invented signature": func(_ *nodetest.Member, row *fsm.Ceremony) {
			row.Approved = 1
			row.Approvals = []fsm.Approval{{Operator: nodetest.NewOperator("mallory").Public().Fingerprint(), Signature: make([]byte, 64)}}
		},
		"another node's export": func(m *nodetest.Member, row *fsm.Ceremony) { row.Holders = append(row.Holders, m.ID()) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.StartWith(t, 3, nodetest.Options{})
				m := c.Members[0]
				quorum := []dkek.NodeID{m.ID(), c.Members[1].ID()}
				if name == "another node's export" {
					quorum[0] = c.Members[2].ID()
				}
				id := clustertest.OpenExport(t, c.Members[1], node.CeremonyOptions{Holders: quorum})
				if name == "another node's export" {
					c.Approve(id, 1)
				}
				c.Eventually("it is known", func() bool {
					row, ok := m.View().Ceremony(id)
					return ok && (name != "another node's export" || row.Approved != 0)
				})
				row, _ := m.View().Ceremony(id)
				forge(m, row)
				_, file, err := clustertest.CeremoniesOf(m.Node).ExportShare(t.Context(), clustertest.Self(m.Node), secret.Random(keyblob.ShareKeySize))
				if err == nil || file != nil || !strings.Contains(err.Error(), "approv") {
					t.Errorf("%d bytes left: %v", len(file), err)
				}
				if notes, _ := m.Releases(); len(notes) > 0 && notes[len(notes)-1].Purpose == fsm.ReleaseExport {
					t.Error("it is on the node's own record")
				}
			})
		})
	}
}

// Rows 37 to 39 of the crash table: a holder dies between its release and its file.
func TestCrashInExport(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, point := range clustertest.SampleRows(t, []string{"release committed", "release recorded", "file written"}) {
		t.Run(point, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				proven, _ := c.Leader().View().ProvenSharing()
				id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{})
				c.Approve(id, 1)
				members := exporters(c, id)
				victim := members[0]
				s := clustertest.HoldAt(victim, point)
				c.Eventually("it is approved there", func() bool { row, ok := victim.View().Ceremony(id); return ok && row.Approved != 0 })
				ctx, die := context.WithCancel(t.Context())
				failed := make(chan error, 1)
				go func(n *node.Node) {
					_, _, err := clustertest.CeremoniesOf(n).ExportShare(ctx, clustertest.Self(n), secret.Random(keyblob.ShareKeySize))
					if err == nil {
						err = clustertest.CeremoniesOf(n).RecordFileWritten(ctx, id, "", dkek.Hash{1})
					}
					failed <- err
				}(victim.Node)
				c.Eventually("the holder gets there", s.Reached.Load)
				die()
				if err := <-failed; err == nil {
					t.Error("a file counts of a node that died before")
				}
				victim.Restart()
				var shares []*dkek.Secret
				for _, m := range members {
					_, share := clustertest.ExportShare(c, m)
					shares = append(shares, share)
					clustertest.ConfirmWritten(c, m, id)
				}
				c.Done(id)
				if whole, err := dkek.CombineXORShares(shares); err != nil || dkek.KCVOf(whole) != proven.KCV {
					t.Errorf("the files are not the DKEK: %v", err)
				}
				if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) != 2 {
					t.Errorf("%d releases", len(row.Releases))
				}
			})
		})
	}
}

// Row 39: a file that was made but not reported as written can be made again while the
// export is open. After the expiry, the ceremony says that there may be files.
func TestExportThatExpires(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	clustertest.SkipUnderRace(t)
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{Expires: time.Minute})
		c.Approve(id, 1)
		m := exporters(c, id)[0]
		clustertest.ExportShare(c, m)
		virtualtime.Sleep(2 * time.Minute)
		if row := clustertest.AwaitEnd(c, id); row.Outcome != fsm.OutcomeExpired {
			t.Fatalf("it ended as %s", row.Outcome)
		}
		if cluster, _ := c.Leader().View().Cluster(); !strings.Contains(cluster.ReshareDue, id.String()) {
			t.Errorf("no reshare is due: %q", cluster.ReshareDue)
		}
		if err := clustertest.CeremoniesOf(m.Node).RecordFileWritten(t.Context(), id, "", dkek.Hash{1}); !errors.Is(err, fsm.WrongState) {
			t.Errorf("written after its end: %v", err)
		}
	})
}

// No file is made from a share that is damaged, or that belongs to another sharing.
func TestNoFileOfADamagedShare(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		id := clustertest.OpenExport(t, c.Leader(), node.CeremonyOptions{})
		c.Approve(id, 1)
		m := exporters(c, id)[0]
		c.Eventually("it is approved there", func() bool { row, ok := m.View().Ceremony(id); return ok && row.Approved != 0 })
		content := clustertest.ReadFile(m.Config.Memory, "shares/1-1")
		content[len(content)-40] ^= 1
		clustertest.WriteFile(m.Config.Memory, "shares/1-1", content)
		var bad *dkek.ShareError
		if _, file, err := clustertest.CeremoniesOf(m.Node).ExportShare(t.Context(), clustertest.Self(m.Node),
			secret.Random(keyblob.ShareKeySize)); !errors.As(err, &bad) || file != nil {
			t.Errorf("%d bytes: %v", len(file), err)
		}
		if row, _ := c.Leader().View().Ceremony(id); len(row.Releases) != 0 {
			t.Error("a release is recorded")
		}
	})
}
