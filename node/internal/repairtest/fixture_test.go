package repairtest

import (
	"context"
	"crypto/sha256"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// settleDelay is long enough for the nodes to finish what they do by themselves after a change or a start.
const settleDelay = 20 * time.Second

// A fixture is a cluster that has every kind of record, a backup of that state, and then the later changes.
type fixture struct {
	*clustertest.Fixture
	t     *testing.T
	cards *clustertest.ExistingCards // the DKEK

	survivor *nodetest.Member // plans the procedure; its device is unplugged, so it confirms no erasure
	rotated  *nodetest.Member // rotates its node key after the backup
	stolen   *nodetest.Member // is removed after the backup
	retired  dkek.Fingerprint // the node key of a member that was removed before the backup

	// These identify the records that have no name.
	joinToken               dkek.Fingerprint
	escrowCeremony, request fsm.CeremonyID

	earlier     *fsm.View // the state that the procedure adopts
	backupDir   string    // has a backup of that state, and one from after the later changes
	backup      string    // the path of the first of those
	escrow      operator.EscrowFile
	restoreHost func() // takes the host program back to that state
}

func newFixture(t *testing.T, p procedure, later []change) *fixture {
	f := &fixture{t: t, cards: clustertest.NewExistingCards(t, 1), backupDir: t.TempDir()}
	f.startRebuiltCluster(p.isHosted)
	f.rotated, f.survivor, f.stolen = f.Members[1], f.Members[3], f.Members[4]
	f.storeRecords()
	virtualtime.Sleep(settleDelay)

	f.backup = f.writeBackup(f.Leader(), "earlier.backup")
	f.earlier = clustertest.ReadBackup(t, must(os.ReadFile(f.backup))).Machine.State()
	if p.isHosted {
		f.restoreHost = f.BackUpHost()
	}
	for _, kind := range allKinds() {
		if f.earlier.Count(kind) == 0 || !probes[kind].isIn(f, f.earlier) {
			t.Fatalf("the backup has no record for the probe of the table %q", kind)
		}
	}

	if p.survivorIsDown {
		f.survivor.Crash()
		virtualtime.Sleep(settleDelay)
	}
	for _, c := range later {
		c.make(f)
		virtualtime.Sleep(time.Second)
		if c.holdsIn(f, f.earlier) || !c.holdsIn(f, f.Leader().View()) {
			t.Fatalf("the probe does not detect the change %q", c.name)
		}
	}
	virtualtime.Sleep(settleDelay)
	f.writeBackup(f.Leader(), "later.backup")
	return f
}

// startRebuiltCluster starts six members as a rebuild does, because only such a cluster can have inherited records.
func (f *fixture) startRebuiltCluster(isHosted bool) {
	c := nodetest.StartWith(f.t, 1, nodetest.Options{
		Blank: true, Operators: 3, Hosted: isHosted,
		Configure: func(m *nodetest.Member) {
			if m.Name == "node-3" {
				m.Config.Backups.Dir = f.backupDir
			}
		},
	})
	f.Fixture = &clustertest.Fixture{T: f.t, Cluster: c}

	// On a host program's log, only a plan may begin a rebuild. Replace the first member, and take the plan's path.
	cluster, _ := c.Leader().View().Cluster()
	c.CrashAll()
	c.Members = nil
	first := c.NewMember()
	first.Start()
	if isHosted {
		f.check(first.Embedder.BootstrapCluster(raft.Configuration{Servers: []raft.Server{clustertest.ServerOf(first)}}).Error())
		c.Eventually("the host leads", func() bool { return first.Embedder.State() == raft.Leader })
	}
	f.check(clustertest.LifecycleOf(first.Node).InitCluster(nodetest.WithRebuiltFrom(f.t.Context(), cluster.ID), fsm.Init{
		Name: "test", Operators: cluster.Operators.Operators, Approvals: 1,
	}))
	for range 5 {
		c.Add()
	}
	f.importDKEK(c)
}

// importDKEK gives a blank cluster the fixture's DKEK.
func (f *fixture) importDKEK(c *nodetest.Cluster) {
	id := clustertest.OpenImport(f.t, c.Leader(), f.cards.KCV, clustertest.ImportPart(c.Leader(), 1))
	c.Approve(id, 1)
	clustertest.EnterShares(c, c.Leader(), f.cards.Shares[0].Clone())
	c.Done(id)
	clustertest.AwaitDevices(c)
}

// writeBackup stores a backup that m has signed.
func (f *fixture) writeBackup(m *nodetest.Member, name string) (path string) {
	var content []byte
	clustertest.Call(f.Cluster, m, api.ClusterBackup, nil, &content)
	path = filepath.Join(f.backupDir, name)
	f.check(os.WriteFile(path, content, 0o600))
	return path
}

// writeEscrow deals the DKEK to two people, and retains the file of the first.
func (f *fixture) writeEscrow() {
	identity, writer := must(testage.GenerateIdentity()), f.Leader()
	people := []fsm.EscrowPerson{
		{Name: "alice", Recipient: identity.Recipient().String(), Writer: writer.ID()},
		{Name: "bob", Recipient: must(testage.GenerateIdentity()).Recipient().String(), Writer: writer.ID()},
	}
	f.escrowCeremony = must(clustertest.CeremoniesOf(writer.Node).OpenEscrow(f.t.Context(), people, node.CeremonyOptions{Threshold: 2})).ID
	f.Approve(f.escrowCeremony, 1)
	virtualtime.Sleep(time.Second)
	for _, person := range slices.Backward(people) {
		f.escrow.Content = must(clustertest.CeremoniesOf(writer.Node).BuildEscrowFile(f.t.Context(), clustertest.Self(writer.Node), f.escrowCeremony,
			person.Name))
		f.check(clustertest.CeremoniesOf(writer.Node).RecordFileWritten(f.t.Context(), f.escrowCeremony, person.Name, sha256.Sum256(f.escrow.Content)))
	}
	f.Done(f.escrowCeremony)
	f.escrow.Name = filepath.Join(f.t.TempDir(), "alice.escrow")
	f.escrow.Identities = func(context.Context) ([]*age.X25519Identity, error) { return []*age.X25519Identity{identity}, nil }
}

// propose commits a command of the first operator.
func (f *fixture) propose(body fsm.Body) {
	f.t.Helper()
	f.check(f.Leader().ProposeAs(f.t.Context(), f.Operators[0].Public().Fingerprint(), body))
}

// approve approves a ceremony that has just been opened, and waits until it succeeds.
func (f *fixture) approve(opened *node.CeremonyInfo, err error) {
	f.t.Helper()
	f.check(err)
	f.Approve(opened.ID, 1)
	f.Done(opened.ID)
}

// govern changes the operators or the policy.
func (f *fixture) govern(edit func(*fsm.Proposal)) {
	cluster, _ := f.Leader().View().Cluster()
	proposal := fsm.Proposal{Operators: slices.Clone(cluster.Operators.Operators), Approvals: 1, Policy: cluster.Policy}
	edit(&proposal)
	f.approve(clustertest.CeremoniesOf(f.Leader().Node).OpenOperatorChange(f.t.Context(), proposal, node.CeremonyOptions{}))
}

// removeOperator removes the last of the operators.
func (f *fixture) removeOperator() {
	last := len(f.Operators) - 1
	f.govern(func(p *fsm.Proposal) {
		p.Operators = slices.DeleteFunc(p.Operators, func(o fsm.Operator) bool { return o.Name == f.Operators[last].Name })
	})
	f.Operators = f.Operators[:last]
}

func (f *fixture) removeMember(m *nodetest.Member) {
	if m.Embedder != nil {
		f.check(f.Leader().Embedder.RemoveServer(raft.ServerID(m.Name), 0, 0).Error())
	}
	m.Crash()
	virtualtime.Sleep(settleDelay)
	clustertest.Call(f.Cluster, f.Leader(), api.MemberRemove, api.MemberRemoveRequest{Node: m.Name, AcceptLoss: true}, nil)
}

func (f *fixture) createKey(name string) *node.Key { return f.Create(f.Leader(), name, hsm.ECDSAP256) }

// destroyKey deletes a key, and waits until its wrapped key is gone. Only the survivor's device may still have it.
func (f *fixture) destroyKey(name string) {
	f.check(clustertest.DeleteAfter(f.t.Context(), f.Leader().Node, name, time.Millisecond))
	f.Eventually(name+" is destroyed", func() bool { return !versionOf(f.Leader().View(), name, 1).State.Live() })
}

// commandsIn returns the lines of output that are commands, with placeholders for the values that vary between runs.
func (f *fixture) commandsIn(output []string) (commands []string) {
	backup := regexp.MustCompile(`'?` + regexp.QuoteMeta(f.backupDir) + `\S+`)
	placeholders := strings.NewReplacer(f.cards.KCV.String(), "KCV", f.joinToken.String(), "TOKEN")
	for _, line := range output {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "nodectl ") {
			commands = append(commands, backup.ReplaceAllString(placeholders.Replace(line), "BACKUP"))
		}
	}
	return commands
}

func (f *fixture) check(err error) {
	f.t.Helper()
	clustertest.Must(f.t, err)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// earlierRow returns the row of m in the adopted state. Unlike m's own methods, it works while m is stopped.
func (f *fixture) earlierRow(m *nodetest.Member) *fsm.Member {
	rows := slices.Collect(f.earlier.Members())
	return rows[slices.IndexFunc(rows, func(row *fsm.Member) bool { return row.Name == m.Name })]
}
