package repairtest

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/keybackup"
	"github.com/keycustodian/keycustodian/node/operator/keybackup/keybackuptest"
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
	{name: "host", isHosted: true, run: (*fixture).restoreAfterRollback},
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

// restoreAfterRollback restores the cluster after the host program has returned to the earlier state.
func (f *fixture) restoreAfterRollback() (result, error) {
	f.restoreHost()
	virtualtime.Sleep(settleDelay)
	review := f.NewIncarnation(f.t)
	virtualtime.Sleep(settleDelay)
	return result{f.Leader().View(), review}, nil
}

func (f *fixture) rehearse() (result, error) {
	var events string
	op := operator.New(operator.Config{Notify: func(e operator.Event) { events += fmt.Sprintln(e) }})
	lines, err := op.RehearseRestore(f.t.Context(), f.backup, f.escrow)
	if !strings.Contains(events, "is outdated") {
		f.t.Errorf("the newer backup is not named:\n%s", events)
	}
	return result{output: textsOf(lines)}, err
}

// importBackup imports the backup into a new cluster with the same DKEK, and compares as nodectl does.
func (f *fixture) importBackup() (result, error) {
	f.CrashAll()
	target := nodetest.StartWith(f.t, 3, nodetest.Options{Blank: true})
	f.importDKEK(target)
	backup := must(keybackup.Open(bytes.NewReader(must(os.ReadFile(f.backup))), keybackup.Options{}))
	ctx, summary := f.t.Context(), must(fsm.VerifyBackup(bytes.NewReader(must(os.ReadFile(f.backup)))))
	files, _ := backupdiff.List(f.backupDir)
	states, _ := backupdiff.LoadUncontained(ctx, summary, files)
	var later []*fsm.View
	for _, state := range states {
		later = append(later, state.View)
	}
	var r result
	for _, effect := range must(backup.Restrict(f.earlier, later)).Effects {
		r.output = append(r.output, string(effect.Kind))
	}
	report, err := backup.Import(ctx, keybackuptest.Through(target.OperatorConfig(0).Client))
	r.output = append(r.output, report.Warnings...)
	if errors.Is(err, keybackup.ErrNeedsRule) {
		r.output, err = append(r.output, err.Error()), nil
	}

	versions, own, readErr := backupdiff.ReadVersions(bytes.NewReader(clustertest.Backup(f.t, target)))
	f.check(readErr)
	cluster, _ := own.State.Cluster()
	findings, _ := versions.FindMissing(ctx, files, cluster.Proven.KCV)
	for _, finding := range findings {
		r.output = append(r.output, finding.Text)
	}
	r.state = target.Leader().View()
	return r, err
}

func textsOf(lines []operator.Line) (texts []string) {
	for _, line := range lines {
		texts = append(texts, line.Text)
	}
	return texts
}
