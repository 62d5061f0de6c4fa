package operator_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/backupdiff"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/backupfile"
)

// newCluster returns a site with three blank nodes, whose people have empty directories and the given operator keys,
// or else their old ones. Its restores read the files in the directories of s.
func (s *restoring) newCluster(keys ...*nodetest.Operator) *restoringAnew {
	next := &site{Cluster: s.Cluster, setup: operator.Setup{People: slices.Clone(s.setup.People), Escrow: s.setup.Escrow}}
	for i, f := range s.people {
		person := *f
		if person.folder = s.T.TempDir(); i < len(keys) {
			person.signer, next.setup.People[i].Public = keys[i].Key, keys[i].Public().Public
		}
		next.people = append(next.people, &person)
	}
	copied := *s
	copied.lostSite = &lostSite{site: next.withNodes()}
	return &restoringAnew{restoring: &copied, original: s}
}

type restoringAnew struct {
	*restoring
	original *restoring
	adjust   func(*operator.Restore) // optional
}

func (s *restoringAnew) requestOf(f *founder) operator.Restore {
	old := s.original.people[slices.Index(s.people, f)].folder
	q := operator.Restore{
		Nodes: s.setup.Nodes, From: []string{old}, DKEK: &operator.DKEKSource{EscrowPath: old},
		NewCluster: &operator.NewCluster{
			Original: filepath.Join(old, "cluster.json"), People: s.setup.People, Escrow: s.setup.Escrow,
		},
	}
	if s.adjust != nil {
		s.adjust(&q)
	}
	return q
}

func (s *restoringAnew) plan() (*operator.Plan, error) {
	return s.as(0).PlanRestore(s.T.Context(), s.requestOf(s.people[0]))
}

// wantReview checks that Alice's review has each of texts.
func (s *restoringAnew) wantReview(texts ...string) {
	s.T.Helper()
	p, err := s.plan()
	must(s.T, err)
	for _, text := range texts {
		wantText(s.T, fmt.Errorf("%v", p.Lines), text)
	}
}

// restoreWithInterruptions interrupts the command at each new line of progress, and runs it again.
func (s *restoringAnew) restoreWithInterruptions(ctx context.Context, f *founder) error {
	for seen := map[string]bool{}; ; {
		once, interrupt := context.WithCancel(ctx)
		err := s.restore(once, f, func(_ int, detail string) {
			if !seen[detail] {
				seen[detail] = true
				interrupt()
			}
		})
		interrupted := once.Err() != nil
		if interrupt(); !interrupted || ctx.Err() != nil {
			return err
		}
	}
}

func (s *restoringAnew) restoreOnce(ctx context.Context, f *founder) error {
	return s.restore(ctx, f, nil)
}

func (s *restoringAnew) restore(ctx context.Context, f *founder, progress func(int, string)) error {
	op := s.connect(f)
	defer op.Close()
	p, err := op.PlanRestore(ctx, s.requestOf(f))
	if err == nil {
		err = op.ApprovePlan(ctx, p)
	}
	if err != nil {
		return err
	}
	return op.FollowPlan(ctx, p, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys, SendShare: true, Progress: progress})
}

// checkNewCluster checks that the cluster has another ID, the original's keys and clients, and its own escrow.
func (s *restoringAnew) checkNewCluster() {
	s.T.Helper()
	s.cluster = s.fileOf(0).Cluster
	if s.cluster.Incarnation--; s.cluster.ID == s.original.cluster.ID {
		s.T.Fatal("the cluster has the original's ID")
	}
	s.checkRestored()
	s.checkResult(0, 1, 0)
}

func (s *restoring) ruleOfBoth() api.KeyRule {
	return api.KeyRule{Approvals: 2, Approvers: s.fileOf(0).Operators.Operators}
}

// protect gives the key root a rule that requires both operators, and gives them a backup.
func (s *restoring) protect() {
	s.apply([]operator.Change{
		&operator.RuleChange{Key: "root", After: s.ruleOfBoth()},
		&operator.KeyChange{After: api.KeyCreateRequest{Name: "root", Type: "ed25519"}},
	})
	s.giveBackup("new.backup", 0, 1)
}

// checkProtected checks that every node has pinned the rule of root, and enforces it.
func (s *restoring) checkProtected() {
	t, alice := s.T, s.as(0).Client()
	t.Helper()
	virtualtime.Sleep(5 * time.Second)
	list, err := alice.KeyRuleList(t.Context(), api.KeyRuleQuery{Key: "root"})
	if must(t, err); len(list.Rules) != 1 || list.Rules[0].Approvals != 2 || len(list.Rules[0].Pinned) != 3 {
		t.Fatalf("the rules are %+v", list.Rules)
	}
	_, err = alice.KeySign(t.Context(), api.SignRequest{Key: "root", Inputs: [][]byte{restoreMessage}})
	if apiErr, ok := errors.AsType[*api.Error](err); !ok || apiErr.Pending == nil {
		t.Errorf("signing does not wait for approvals: %v", err)
	}
}

func TestANewClusterReplacesLostOperatorKeys(t *testing.T) {
	testtier.Slowest(t)
	withRestore(t, func(t *testing.T, original *restoring) {
		original.protect()
		original.CrashAll(original.nodes...)
		s := original.newCluster(nodetest.NewOperator("new alice"), nodetest.NewOperator("new bob"))
		s.wantReview("alice has a different key", "root still requires approval by 2 of alice, bob, but some of them have new keys")
		s.inTurn(s.restoreWithInterruptions)
		s.checkNewCluster()
		s.checkProtected()
		if p, err := s.plan(); err != nil || p.State != api.PlanDone {
			t.Errorf("a repeated call does not return the finished plan: %v", err)
		}

		// A node of another cluster, to which a leader presents this state, does not pin its unsigned rule.
		view, outsider := clustertest.LocalOf(s.nodes[0].Node).View(), nodetest.Start(t, 1).Members[0]
		key, _ := view.Key("root")
		version, _ := view.Version(key.ID, 1)
		_, err := clustertest.KeysOf(outsider.Node).Rules().RuleFor(view, key, version)
		wantText(t, err, "not those with which the cluster started")

		// The rule survives an ordinary restore of the new cluster, whose nodes never saw the first one.
		s.giveBackup("new.backup", 0, 1)
		s.cluster = s.fileOf(0).Cluster
		s.replace(3)
		s.inTurn(s.restoring.restoreOnce)
		s.checkRestored()
		s.checkProtected()
		s.apply([]operator.Change{&operator.RuleChange{Key: "root", Before: s.ruleOfBoth()}})
		_, err = s.as(0).Client().KeySign(t.Context(), api.SignRequest{Key: "root", Inputs: [][]byte{restoreMessage}})
		must(t, err)
	})
}

func TestARehearsalDoesNotAffectTheOriginal(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		ctx := t.Context()
		original.giveBackup("new.backup", 0, 1)
		path := filepath.Join(original.people[0].folder, "cluster.json")
		before, err := os.ReadFile(path)
		must(t, err)
		s := original.newCluster()
		s.inTurn(s.restoreOnce)
		s.checkNewCluster()
		virtualtime.Sleep(2 * time.Minute) // a fencer would have notified the original's nodes
		if after, err := os.ReadFile(path); err != nil || !bytes.Equal(before, after) {
			t.Errorf("the original's cluster file has changed: %v", err)
		}
		_, err = original.as(0).Client().KeyCreate(ctx, api.KeyCreateRequest{Name: "payroll", Type: "ed25519"})
		must(t, err)
		original.giveBackup("newer.backup", 0, 1)

		// The same people are the operators of both clusters, but neither accepts a plan of the other.
		for _, pair := range [][2]*restoring{{original, s.restoring}, {s.restoring, original}} {
			author := pair[0].as(0)
			key := &operator.KeyChange{After: api.KeyCreateRequest{Name: "stray", Type: "ed25519"}}
			p, err := author.PlanChanges(ctx, "stray", "", 0, []operator.Change{key})
			must(t, err)
			must(t, author.ApprovePlan(ctx, p))
			file, err := p.Encode()
			must(t, err)
			approver := pair[1].as(1)
			p, err = approver.ReadPlan(ctx, file)
			must(t, err)
			wantText(t, approver.ApprovePlan(ctx, p), "the plan is for cluster")
		}

		// The rehearsal's backup and escrow files are the newest, but only Alice has them.
		virtualtime.Sleep(time.Minute)
		_, err = s.as(0).Client().KeyCreate(ctx, api.KeyCreateRequest{Name: "trial", Type: "ed25519"})
		must(t, err)
		s.giveBackup("rehearsal.backup", 0)
		files, _ := filepath.Glob(filepath.Join(s.people[0].folder, "*.[be]*")) // backups and escrow files
		for _, file := range files {
			must(t, os.Rename(file, filepath.Join(original.people[0].folder, "rehearsal-"+filepath.Base(file))))
		}
		original.checkRehearsalIsNotPreferred()
		s.CrashAll(s.nodes...)
		original.replace(3)
		p := original.wantSteps("restore reshare provision provision provision backup")
		wantText(t, fmt.Errorf("%v", p.Lines), "backups of other clusters")
		original.inTurn(original.restoreOnce)
		original.checkRestored()
		_, err = original.as(0).Client().KeyShow(ctx, api.KeyQuery{Key: "payroll"})
		must(t, err)
	})
}

type silentReporter struct{}

func (silentReporter) Infof(string, ...any)        {}
func (silentReporter) StartProgress(string) func() { return func() {} }

// checkRehearsalIsNotPreferred checks Alice's directory, in which a rehearsal's backup is newer than newer.backup.
func (s *restoring) checkRehearsalIsNotPreferred() {
	t, ctx, dir := s.T, s.T.Context(), s.people[0].folder
	isOfOtherCluster := func(f backupfile.File) bool { return f.Cluster.String() != s.cluster.ID }
	for name, q := range map[string]backupfile.Query{
		"without a cluster file": {},
		"with a cluster file":    {Cluster: s.cluster.ID},
		"for an import":          {Cluster: s.cluster.ID, Match: isOfOtherCluster},
	} {
		if path, err := backupfile.SelectNewest(ctx, silentReporter{}, dir, q); err == nil {
			t.Errorf("%s, %s is selected", name, path)
		}
	}

	path := filepath.Join(dir, "newer.backup")
	b, err := backupfile.Verify(ctx, silentReporter{}.StartProgress, path, path)
	must(t, err)
	files, _ := backupdiff.List(dir)
	if evidence, _ := backupdiff.LoadUncontained(ctx, b, files); len(evidence) > 0 {
		t.Errorf("%s counts as evidence", evidence[0].Path)
	}
}

func TestANewClusterIsCheckedBeforeAnythingChanges(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		original.protect()
		old, s := original.people[0].folder, original.newCluster()
		for want, adjust := range map[string]func(*operator.Restore){
			"requires the DKEK":     func(q *operator.Restore) { q.DKEK, q.AcceptLoss = nil, true },
			"gives up no member":    func(q *operator.Restore) { q.Lost = []string{original.nodes[0].Name} },
			"you did not pass":      func(q *operator.Restore) { q.NewCluster.People = q.NewCluster.People[:1] },
			"to verify the backups": func(q *operator.Restore) { q.NewCluster.Original += ".lost" },
			"already belongs to":    func(q *operator.Restore) { q.Nodes = original.setup.Nodes },
		} {
			s.adjust = adjust
			_, err := s.plan()
			wantText(t, err, want)
		}
		s.adjust = func(q *operator.Restore) {
			q.NewCluster.Original, q.Trust = old+".lost", []string{filepath.Join(old, "new.backup")}
		}
		s.wantReview("counts because you trust it", "client: app")

		// The original's file is missing, and a repeated command would mistake the new one for it.
		link := filepath.Join(t.TempDir(), "link")
		must(t, os.Symlink(s.people[0].folder, link))
		for _, dir := range []string{s.people[0].folder, link} {
			s.adjust = func(q *operator.Restore) {
				q.NewCluster.Original, q.Trust = dir+"/./cluster.json", []string{filepath.Join(old, "new.backup")}
			}
			_, err := s.plan()
			wantText(t, err, "is the path of the original's cluster file")
		}

		s.adjust = nil
		for _, nodes := range [][]string{s.setup.Nodes, original.setup.Nodes} {
			q := s.requestOf(s.people[0])
			q.Nodes = nodes
			_, err := original.as(0).PlanRestore(t.Context(), q)
			wantText(t, err, "will not be overwritten")
		}

		// Carol takes the place of Bob, whom the rule requires.
		s.operators = []api.OperatorKey{s.setup.People[0], s.setup.People[2]}
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		_, err := s.plan()
		wantText(t, err, "too few of them remain")
		s.adjust = func(q *operator.Restore) { q.AcceptLoss, q.Lost = true, []string{"root@1"} }
		_, err = s.plan()
		wantText(t, err, "too few of them remain")
		s.adjust = func(q *operator.Restore) { q.AcceptLoss, q.Lost = true, []string{"root", "root@1"} }
		s.wantReview("will require 2 of alice, carol")
		s.adjust = func(q *operator.Restore) { q.AcceptLoss, q.ReviewLost = true, true }
		s.wantReview("will require 2 of alice, carol", "bob is left out", "1 of 2 must approve instead of 2 of 2")

		// No backup has the last change of the policy.
		policy, err := original.as(0).Client().PolicyShow(t.Context())
		must(t, err)
		stricter := policy
		stricter.Copies = 2
		original.apply([]operator.Change{
			&operator.PolicyChange{Before: policy, After: stricter, ApprovalsBefore: 2, ApprovalsAfter: 2},
		})
		s.wantReview("later changes of the policy")
		s.adjust = nil
		_, err = s.plan()
		wantText(t, err, "would lose changes")
		s.checkUnchanged()
		if files, _ := os.ReadDir(s.people[0].folder); len(files) > 0 {
			t.Errorf("planning has written %v", files)
		}
	})
}

// The nodes have no plan between their switch and the moment at which the author posts it again.
func TestALateApproverWaitsForThePlanOfANewCluster(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		original.giveBackup("new.backup", 0, 1)
		s := original.newCluster()
		s.operators = s.setup.People[:2]
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		untilSwitched, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		err := s.restore(untilSwitched, s.people[0], func(_ int, detail string) {
			if strings.Contains(detail, "waiting for the nodes to reopen") {
				interrupt()
			}
		})
		if !errors.Is(err, context.Canceled) {
			t.Fatalf("the restore was not interrupted: %v", err)
		}
		virtualtime.Sleep(15 * time.Second)
		for _, m := range s.nodes {
			m.Restart() // the interrupted command has posted the plan once more
		}
		s.both(func(ctx context.Context, f *founder) error {
			virtualtime.Sleep(5 * time.Second)
			if f == s.people[0] {
				virtualtime.Sleep(10 * time.Second)
			}
			return s.restoreOnce(ctx, f)
		})
		s.Refresh()
		s.cluster = s.fileOf(0).Cluster
		s.cluster.Incarnation--
		s.checkRestored()
	})
}

// Alice's approval suffices to switch the nodes, so only Bob's own checks protect his escrow share.
func TestALateApproverChecksANewCluster(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		original.giveBackup("new.backup", 0, 1)
		s := original.newCluster()
		s.operators = s.setup.People[:2]
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		s.inTurn(func(ctx context.Context, f *founder) error {
			if f == s.people[0] {
				return s.restoreOnce(ctx, f)
			}
			_, err := original.as(1).Client().KeyCreate(ctx, api.KeyCreateRequest{Name: "payroll", Type: "ed25519"})
			must(t, err)
			original.giveBackup("newer.backup", 1)
			_, err = s.as(1).PlanRestore(ctx, s.requestOf(f))
			if !strings.Contains(fmt.Sprint(err), "you have evidence that the author lacks") {
				t.Errorf("with a newer backup: %v", err)
			}
			must(t, os.Remove(filepath.Join(original.people[1].folder, "newer.backup")))

			q := s.requestOf(f)
			q.NewCluster.Escrow = q.NewCluster.Escrow[:2]
			if _, err = s.as(1).PlanRestore(ctx, q); !strings.Contains(fmt.Sprint(err), "steps after the restore differ") {
				t.Errorf("with other escrow holders: %v", err)
			}

			p, err := s.as(1).PlanRestore(ctx, s.requestOf(f))
			if err != nil {
				return err
			}
			s.checkIsNotApprovedByID(f, p.ID)
			if !strings.Contains(fmt.Sprint(p.Lines), "1 of 2 must approve instead of 2 of 2") {
				t.Errorf("the review omits the comparison with the original: %v", p.Lines)
			}
			return s.restoreOnce(ctx, f)
		})
		s.cluster = s.fileOf(0).Cluster
		s.cluster.Incarnation--
		s.checkRestored()
	})
}

// checkIsNotApprovedByID checks that f cannot approve the plan with only its ID and a copy of Alice's new cluster file.
func (s *restoringAnew) checkIsNotApprovedByID(f *founder, id string) {
	t, elsewhere := s.T, *f
	elsewhere.folder = t.TempDir()
	must(t, s.fileOf(0).Write(filepath.Join(elsewhere.folder, "cluster.json")))
	op := s.connect(&elsewhere)
	defer op.Close()
	p, err := op.ReviewPlan(t.Context(), id)
	must(t, err)
	wantText(t, op.ApprovePlan(t.Context(), p), "must compute from their own evidence")
}

// The statement of a new cluster lists no member of the original.
func TestARepeatedNewClusterRefusesAnotherStolenMember(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		s, stolen := original.newCluster(), []string{original.nodes[0].Name}
		s.adjust = func(q *operator.Restore) {
			// The stolen member may have signed the backup.
			q.Stolen, q.Trust = stolen, []string{filepath.Join(q.From[0], "old.backup")}
		}
		s.inTurn(s.restoreOnce)
		if p, err := s.plan(); err != nil || p.State != api.PlanDone {
			t.Errorf("a repeated call does not return the finished plan: %v", err)
		}
		stolen = append(stolen, original.nodes[1].Name)
		_, err := s.plan()
		wantText(t, err, "without --stolen "+stolen[1])
	})
}

func TestARemovedClientDoesNotBecomeAnOperatorOfANewCluster(t *testing.T) {
	withRestore(t, func(t *testing.T, original *restoring) {
		m, carol := original.nodes[0], original.setup.People[2]
		alice, key := fsm.FingerprintOf(original.setup.People[0].Public), fsm.FingerprintOf(carol.Public)
		original.apply([]operator.Change{&operator.ClientChange{
			Name: carol.Name, Fingerprint: key.String(), Role: api.Approver, Public: carol.Public, After: &operator.Rights{},
		}})
		must(t, m.ProposeAs(t.Context(), alice, &fsm.ClientRemove{Fingerprint: key}))
		original.giveBackup("new.backup", 0, 1)
		s := original.newCluster()
		s.operators = s.setup.People
		for _, m := range s.nodes {
			s.prepare(m, 1)
		}
		_, err := s.plan()
		wantText(t, err, "client carol was removed, and carol has the same key")
	})
}

// change carries out q with both operators.
func (s *restoring) change(q operator.ClusterChange) {
	s.inTurn(func(ctx context.Context, f *founder) error {
		op := s.as(slices.Index(s.people, f))
		return carryOutChange(ctx, op, q, operator.PlanOptions{Folder: f.folder, EscrowKeys: f.keys})
	})
}

func TestANewClusterFinishesTheRekeyOfTheOriginal(t *testing.T) {
	testtier.Long(t)
	withRestore(t, func(t *testing.T, original *restoring) {
		original.beginRekey()
		original.giveBackup("new.backup", 0, 1)
		s := original.newCluster()
		s.inTurn(s.restoreOnce)
		_, err := s.as(0).Client().KeyRotate(t.Context(), api.KeyRequest{Key: "app/data"})
		wantTextOrHint(t, err, "rekey")
		s.change(operator.ClusterChange{Rekey: true, Escrow: s.setup.Escrow})
		s.giveBackup("new.backup", 0, 1)

		// The next cluster has the shares of neither DKEK, and can still retire the former one.
		next := s.restoring.newCluster()
		next.inTurn(next.restoreOnce)
		next.checkNewCluster()
		next.change(operator.ClusterChange{Retire: true, NoCompare: true, Reason: "done"})
		if _, hasFormer := next.nodes[0].View().FormerSharing(); hasFormer {
			t.Error("the former DKEK is not retired")
		}
	})
}

func TestAnExpiredPlanOfANewClusterIsFinishedByAnother(t *testing.T) {
	testtier.Long(t)
	withRestore(t, func(t *testing.T, original *restoring) {
		s := original.newCluster()
		s.adjust = func(q *operator.Restore) { q.Expires = 5 * time.Minute }
		s.inTurn(func(ctx context.Context, f *founder) error {
			ctx, interrupt := context.WithCancel(ctx)
			defer interrupt()
			wantText(t, s.restore(ctx, f, func(done int, _ string) {
				if done > 0 {
					interrupt()
				}
			}), "canceled")
			return nil
		})
		virtualtime.Sleep(5 * time.Minute)
		s.inTurn(s.restoreOnce)
		s.checkResult(0, 1, 0)
		if p, err := s.plan(); err != nil || p.State != api.PlanDone {
			t.Errorf("a repeated call does not return the finished plan: %v", err)
		}
		if signature, err := s.signAs(s.app); err != nil || !bytes.Equal(signature, s.signature) {
			t.Errorf("the key does not sign as before: %v", err)
		}
	})
}

func TestANewClusterOnASoleMachineWithACard(t *testing.T) {
	testNewClusterOnASoleCard(t, "restore reshare provision escrow backup", func(*soleCard, operator.Restore) {})
}

// The node does not store the DKEK, so the second plan needs the original's escrow file too.
func TestACancelledPlanOfANewClusterOnASoleCardIsFinishedByAnother(t *testing.T) {
	testNewClusterOnASoleCard(t, "provision escrow backup", func(s *soleCard, q operator.Restore) {
		t, op := s.t, s.as(0)
		defer op.Close()
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		q.From, q.DKEK = []string{s.folder(0)}, &operator.DKEKSource{EscrowPath: s.folder(0)}
		p, err := op.PlanRestore(ctx, q)
		must(t, err)
		must(t, op.ApprovePlan(ctx, p))
		options := operator.PlanOptions{Folder: s.folder(0), EscrowKeys: s.configs[0].EscrowKeys, SendShare: true}
		options.Progress = func(done int, _ string) {
			if done == 2 {
				interrupt()
			}
		}
		wantText(t, op.FollowPlan(ctx, p, options), "canceled")
		must(t, op.CancelPlan(t.Context(), p, "test"))
		s.old.Close() // it has the DKEK in its memory
		s.old.Start()
		virtualtime.Sleep(15 * time.Second)
		s.configs[0].Cluster, err = client.ReadClusterFile(s.configs[0].Path)
		must(t, err)
	})
}

// testNewClusterOnASoleCard calls begin once the node is prepared, and then expects a restore with wantSteps.
func testNewClusterOnASoleCard(t *testing.T, wantSteps string, begin func(*soleCard, operator.Restore)) {
	inBubble(t, func(t *testing.T) {
		s := startSoleCard(t)
		public := s.makeKeyAndBackup()
		original := s.configs[0].Cluster
		must(t, original.Write(filepath.Join(s.folder(0), "original.json")))
		q := s.burn()
		prepare := api.SetupPrepareRequest{Operators: original.Operators.Operators, Approvals: 1}
		q.Lost, q.NewCluster = nil, &operator.NewCluster{
			Original: filepath.Join(s.folder(0), "original.json"), People: prepare.Operators,
			Escrow: []api.EscrowPerson{s.owner},
		}
		s.configs[0].Cluster, s.configs[0].Path = nil, filepath.Join(s.folder(0), "new.json")
		_, err := s.restoreAlone(q)
		wantText(t, err, "was set up for the existing cluster")
		_, err = s.Socket(s.old).SetupPrepare(t.Context(), prepare)
		must(t, err)
		begin(s, q)
		steps, err := s.restoreAlone(q)
		if must(t, err); steps != wantSteps {
			t.Errorf("the steps were %q", steps)
		}
		s.configs[0].Cluster, err = client.ReadClusterFile(s.configs[0].Path)
		must(t, err)
		s.wantSignature(public)
		s.wantNoDKEKAtNode()
	})
}
