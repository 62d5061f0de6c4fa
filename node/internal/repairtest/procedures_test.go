package repairtest

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/keybackup"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A procedure adopts the fixture's earlier state.
type procedure struct {
	name           string // the heading of its column in the tables
	isHosted       bool   // the nodes use a host program's log
	survivorIsDown bool   // the survivor misses the later changes
	run            func(*fixture) (result, error)
}

var procedures = []procedure{
	{name: "restore", survivorIsDown: true, run: (*fixture).restore},
	{name: "going back", run: (*fixture).goBack},
	{name: "resume", isHosted: true, run: (*fixture).resume},
	{name: "rebuild", run: (*fixture).rebuild},
	{name: "rehearsal", run: (*fixture).rehearse},
	{name: "import", run: (*fixture).importBackup},
}

// A result is what a procedure leaves behind.
type result struct {
	state  *fsm.View // nil after a rehearsal
	output []string  // the lines that the operators read
}

func (r result) mentions(text string) bool {
	return slices.ContainsFunc(r.output, func(line string) bool { return strings.Contains(line, text) })
}

func (f *fixture) resultOfPlan(plan *node.RecoveryPlan) result {
	virtualtime.Sleep(settleDelay)
	return result{f.Leader().View(), slices.Concat(plan.Notes, plan.Commands)}
}

func (f *fixture) resultOfRestore(nodes []*nodetest.Member, request operator.Restore) result {
	review := clustertest.RestoreAll(f.t, f.Cluster, nodes, must(os.ReadFile(f.backup)), request)
	virtualtime.Sleep(settleDelay)
	return result{f.Leader().View(), review}
}

// restore continues with a survivor that has missed the later changes, but has the backups.
func (f *fixture) restore() (result, error) {
	f.CrashAll()
	return f.resultOfRestore([]*nodetest.Member{f.survivor}, operator.Restore{From: []string{f.backupDir}, AcceptLoss: true}), nil
}

// goBack restores the earlier state on purpose, after all logs are lost.
func (f *fixture) goBack() (result, error) {
	clustertest.LoseLogs(f.Cluster)
	request := operator.Restore{
		From: []string{f.backupDir}, Base: clustertest.TheBackup, Trust: []string{clustertest.TheBackup}, AcceptLoss: true,
	}
	return f.resultOfRestore(f.Members[:4], request), nil
}

func (f *fixture) resume() (result, error) {
	f.restoreHost()
	virtualtime.Sleep(settleDelay)
	plan, err := f.survivor.PlanNewIncarnation(f.t.Context(), "")
	if err != nil {
		return result{}, err
	}
	f.check(f.survivor.BeginIncarnation(f.t.Context(), plan, clustertest.SignedBy(f.t, plan, f.Operators...)))
	return f.resultOfPlan(plan), nil
}

// rebuild rebuilds the cluster on new nodes, with the operators of the backup. The cluster file is lost too.
func (f *fixture) rebuild() (r result, _ error) {
	f.CrashAll()
	ctx, cancel := context.WithTimeout(f.t.Context(), 5*time.Minute)
	defer cancel()
	setup := operator.Setup{From: &operator.Rebuild{Backup: f.backup}, NoEscrow: true}
	cluster, _ := f.earlier.Cluster()
	for _, o := range cluster.Operators.Operators {
		setup.People = append(setup.People, api.OperatorKey{Name: o.Name, Public: o.Public})
	}
	slices.SortFunc(setup.People, func(a, b api.OperatorKey) int { return strings.Compare(a.Name, b.Name) })
	var first *nodetest.Member
	for range 3 {
		first = f.NewMember()
		first.Start()
		socket := f.Socket(first)
		must(socket.SetupPrepare(ctx, api.SetupPrepareRequest{Operators: setup.People, Approvals: 1}))
		device := must(socket.DeviceInfo(ctx, api.DeviceQuery{}))
		setup.Nodes = slices.Insert(setup.Nodes, 0, nodecode.Code{
			Name: first.Name, ID: first.ID(), Fingerprint: first.Fingerprint(), Address: first.Config.Listen,
			DeviceKind: device.Kind, DeviceSerial: device.Serial,
		}.String())
	}
	setup.DKEK = &operator.DKEKSource{KCV: f.cards.KCV.String(), At: []api.ImportPart{{Node: first.Name, Files: 1}}}

	dir, key := f.t.TempDir(), f.Operators[0].Key
	remote := must(client.New(client.Config{
		Key: key, Dial: f.Network.Host(clustertest.ClientHost).Dial,
		Addresses: []string{first.Config.Listen}, Members: []string{first.Fingerprint().String()},
	}))
	op := operator.New(operator.Config{
		Client: remote, Signer: key, Path: filepath.Join(dir, "cluster.json"),
		Confirm: func(context.Context, operator.Question) error { return nil },
	})
	defer op.Close()
	plan, err := op.PlanSetup(ctx, setup)
	if err != nil {
		return r, err
	}
	r.output = slices.Concat(textsOf(plan.Lines), plan.Commands)
	f.check(op.ApprovePlan(ctx, plan))
	done := make(chan error, 1)
	go func() { done <- op.FollowPlan(ctx, plan, operator.PlanOptions{Folder: dir}) }()
	f.Eventually("the first node accepts the share", func() bool {
		_, err := first.EnterShares(ctx, []*dkek.Secret{f.cards.Shares[0].Clone()})
		return err == nil
	})
	err = <-done
	r.state = first.View()
	return r, err
}

func (f *fixture) rehearse() (result, error) {
	lines, err := operator.New(operator.Config{}).RehearseRebuild(f.t.Context(), f.backup, f.escrow)
	return result{output: textsOf(lines)}, err
}

// importBackup imports the backup into a new cluster with the same DKEK, and compares as nodectl does.
func (f *fixture) importBackup() (result, error) {
	f.CrashAll()
	target := nodetest.StartWith(f.t, 3, nodetest.Options{Blank: true})
	f.importDKEK(target)
	backup := must(keybackup.Open(bytes.NewReader(must(os.ReadFile(f.backup))), keybackup.Options{}))
	_, err := backup.Import(f.t.Context(), keybackup.Through(target.OperatorConfig(0).Client))

	state := must(missing.ReadState("the cluster", bytes.NewReader(clustertest.Backup(f.t, target))))
	report := missing.Find(f.t.Context(), state, missing.Evidence{Backups: []string{f.backup}, BackupDirs: []string{f.backupDir}})
	return result{target.Leader().View(), slices.Concat(report.Texts(), report.Commands())}, err
}

func textsOf(lines []operator.Line) (texts []string) {
	for _, line := range lines {
		texts = append(texts, line.Text)
	}
	return texts
}
