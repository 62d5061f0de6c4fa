package operator_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// replacing is a cluster with a key and two operators, whose first member is replaced.
type replacing struct {
	*nodetest.Cluster
	t       *testing.T
	old     *nodetest.Member
	request operator.Replacement
	change  *operator.ClusterChange // if set, it takes the place of request
	configs [2]operator.Config
	// owner is the first operator's entry in an escrow, and ownerKeys loads its key. withOneApprover sets both.
	owner     api.EscrowPerson
	ownerKeys func(context.Context) ([]*age.X25519Identity, error)
	// interrupts says whether an operator's program is stopped at this point.
	interrupts func(who, done int, detail string) bool
	hostTasks  []string // what the plans have asked of the host's administrator
	// stopHandingOn makes the hosts keep the lead, whatever becomes of their nodes.
	stopHandingOn context.CancelFunc
}

func withReplacement(t *testing.T, test func(*testing.T, *replacing)) {
	withReplacementOn(t, false, test)
}

func withReplacementOn(t *testing.T, hosted bool, test func(*testing.T, *replacing)) {
	inBubble(t, func(t *testing.T) {
		r := &replacing{Cluster: nodetest.StartWith(t, 3, nodetest.Options{Operators: 2, Approvals: 2, Hosted: hosted}), t: t}
		handing, stop := context.WithCancel(t.Context())
		r.stopHandingOn = stop
		for _, m := range r.Members {
			go m.HandOnLead(handing)
		}
		r.old, r.request.Node = r.Members[0], r.Members[0].Name
		clustertest.MakeKey(t, r.Leader(), "k")
		for who := range r.configs {
			config := r.OperatorConfig(who)
			config.Path = filepath.Join(t.TempDir(), "cluster.json")
			must(t, config.Cluster.Write(config.Path))
			config.Confirm = func(_ context.Context, q operator.Question) error {
				if q.Topic != operator.TopicRemoveStolen {
					return fmt.Errorf("asked after the review: %+v", q)
				}
				return nil
			}
			r.configs[who] = config
		}
		test(t, r)
	})
}

// as returns a new Operator each time, as after a restart.
func (r *replacing) as(who int) *operator.Operator { return operator.New(r.configs[who]) }

func (r *replacing) folder(who int) string { return filepath.Dir(r.configs[who].Path) }

func (r *replacing) lose(members ...*nodetest.Member) {
	r.CrashAll(members...)
	virtualtime.Sleep(15 * time.Second)
}

// prepare starts a machine with a name, and makes it the spare. On a host's log, only the old name can be chosen.
func (r *replacing) prepare(name string) *nodetest.Member {
	return r.prepareMachine(r.NewMember(), name)
}

func (r *replacing) prepareMachine(m *nodetest.Member, name string) *nodetest.Member {
	file := r.configs[0].Cluster
	if m.Embedder != nil && name == r.old.Name {
		m.Embedder = r.old.Embedder
		r.Network.Resume(r.old.Host)
	} else if m.Embedder != nil {
		name = m.Name
	}
	m.Name, m.Config.Name = name, name
	m.Start()
	q := api.SetupPrepareRequest{Operators: file.Operators.Operators, Approvals: file.Operators.Approvals, Cluster: file.Cluster.ID}
	_, err := r.Socket(m).SetupPrepare(r.t.Context(), q)
	must(r.t, err)
	info, err := r.Socket(m).DeviceInfo(r.t.Context(), api.DeviceQuery{})
	must(r.t, err)
	r.request.With = nodecode.Code{
		Name: name, ID: m.ID(), Fingerprint: m.Fingerprint(), Address: m.Addr(),
		DeviceKind: info.Kind, DeviceSerial: info.Serial,
	}.String()
	return m
}

func (r *replacing) escrowFor(names ...string) {
	for _, name := range names {
		key, err := testage.GenerateIdentity()
		must(r.t, err)
		r.request.Escrow = append(r.request.Escrow, api.EscrowPerson{Name: name, Recipient: key.Recipient().String()})
	}
}

// plan does what nodectl node replace does before the review.
func (r *replacing) plan() (*operator.Plan, error) {
	if r.change != nil {
		return r.as(0).PlanClusterChange(r.t.Context(), *r.change)
	}
	if r.request.Stolen && !r.request.Retire {
		if err := r.as(0).RemoveStolen(r.t.Context(), r.request); err != nil {
			return nil, err
		}
	}
	return r.as(0).PlanReplacement(r.t.Context(), r.request)
}

func (r *replacing) wantPlan(steps string) *operator.Plan {
	r.t.Helper()
	p, err := r.plan()
	must(r.t, err)
	var kinds []string
	for _, s := range p.Steps {
		kinds = append(kinds, s.Kind)
	}
	if strings.Join(kinds, " ") != steps {
		r.t.Fatalf("the steps are %v, want %s", kinds, steps)
	}
	return p
}

// follow lets one operator follow a plan, and start again after each interruption.
func (r *replacing) follow(ctx context.Context, who int, find func() (*operator.Plan, error)) error {
	for {
		p, err := find()
		if err == nil {
			err = r.as(who).ApprovePlan(ctx, p)
		}
		if err != nil {
			return err
		}
		try, stop := context.WithCancel(ctx)
		last := ""
		progress := func(done int, detail string) {
			if last += detail + "\n"; try.Err() == nil && r.interrupts != nil && r.interrupts(who, done, detail) {
				stop()
			} else if who == 0 {
				r.administerHost(detail)
			}
		}
		err = r.as(who).FollowPlan(try, p, operator.PlanOptions{Folder: r.folder(who), Progress: progress})
		interrupted := try.Err() != nil && ctx.Err() == nil
		if stop(); err == nil {
			return nil
		} else if !interrupted {
			return fmt.Errorf("operator %d: %s%w", who, last, err)
		}
	}
}

func (r *replacing) administerHost(progress string) {
	if task := clustertest.AdministerHost(r.Members, progress); task != "" {
		r.hostTasks = append(r.hostTasks, task)
	}
}

// run lets both operators follow a plan until it is done, or one of them fails.
func (r *replacing) run(p *operator.Plan) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), 2*time.Minute)
	defer cancel()
	must(r.t, r.as(0).ApprovePlan(ctx, p))
	file, err := p.Encode()
	must(r.t, err)
	ends := make(chan error)
	go func() { ends <- r.follow(ctx, 0, r.plan) }()
	go func() {
		ends <- r.follow(ctx, 1, func() (*operator.Plan, error) { return r.as(1).ReadPlan(ctx, file) })
	}()
	if err = <-ends; err != nil {
		cancel()
	}
	return errors.Join(err, <-ends)
}

// finish runs a plan with these steps, and checks that the same request then finds it done.
func (r *replacing) finish(steps string) *operator.Plan {
	r.t.Helper()
	p := r.wantPlan(steps)
	must(r.t, r.run(p))
	if again := r.wantPlan(steps); again.ID != p.ID || again.State != api.PlanDone {
		r.t.Errorf("the plan is %s afterwards, or another one", again.State)
	}
	return p
}

// approveAndWait lets the second operator approve single ceremonies, and waits for their end.
func (r *replacing) approveAndWait(ceremonies ...api.Ceremony) {
	r.t.Helper()
	ctx, second := r.t.Context(), operator.New(r.OperatorConfig(1))
	for _, c := range ceremonies {
		review, err := second.Review(ctx, c.ID)
		must(r.t, err)
		c, err = second.Approve(ctx, review)
		if must(r.t, err); c.State == api.CeremonyOpen {
			r.t.Fatalf("the first operator has not signed the %s", c.Kind)
		}
		_, err = second.Wait(ctx, c)
		must(r.t, err)
	}
	virtualtime.Sleep(5 * time.Second)
}

func (r *replacing) status() api.Status {
	return clustertest.StatusOnSocket(r.t.Context(), r.Members[1].Node)
}

func (r *replacing) wantStopped(err error, guard operator.Guard) {
	r.t.Helper()
	if b, ok := errors.AsType[*operator.Blocked](err); !ok || b.Guard != guard {
		r.t.Fatalf("want the guard %s: %v", guard, err)
	}
}

func (r *replacing) interruptEverywhere() {
	seen := [2]map[string]bool{{}, {}}
	r.interrupts = func(who, done int, detail string) bool {
		point := fmt.Sprint(r.request.Retire, done, detail)
		defer func() { seen[who][point] = true }()
		return !seen[who][point]
	}
}

func TestAReplacementIsInterruptedAtEachStep(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		spare := r.prepare("d")
		r.lose(r.old)
		r.interruptEverywhere()
		r.finish("remove join provision reshare backup")
		clustertest.CheckSignAt(t, spare, "k")
		virtualtime.Sleep(time.Second) // the holders report their new shares
		st := r.status()
		if len(st.Members) != 3 || len(st.Restore.Holders) != 3 || st.DKEK.FormerDevices[0].Open != 1 {
			t.Errorf("%+v", st)
		}
		_, err := r.as(1).Reshare(t.Context(), api.ReshareRequest{}) // the approver's pins are up to date
		must(t, err)
	})
}

func TestAReplacementKeepsTheName(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		spare := r.prepare(r.old.Name)
		r.finish("remove join provision reshare backup")
		clustertest.CheckSignAt(t, spare, "k")
	})
}

func TestATheftIsInterruptedAtEachStep(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.lose(r.old)
		spare, before := r.prepare(r.old.Name), r.status().DKEK.KCV
		r.request.Stolen = true
		r.escrowFor(r.Operators[1].Name, "carol")
		r.interruptEverywhere()
		r.finish("remove join provision reshare deal rewrap escrow backup refill refill refill drop backup")
		r.request.With += "x"
		if _, err := r.plan(); !errors.Is(err, operator.ErrInvalid) || len(r.status().Members) != 3 {
			t.Fatalf("with a damaged code, the new node was taken for the stolen one: %v", err)
		}
		r.request.Retire, r.request.With = true, ""
		r.finish("retire backup")
		clustertest.CheckSignAt(t, spare, "k")
		clustertest.MakeKey(t, spare, "new")
		st := r.status()
		if d := st.DKEK; d.KCV == before || d.Rekey.Step != api.RekeyDone || d.Escrow == nil || len(d.Holders) != 3 ||
			d.FormerDevices[0].Lost == "" || st.Keys.Older != 1 {
			t.Errorf("%+v", st)
		}

		r.request = operator.Replacement{Node: r.Members[2].Name, Stolen: true}
		_, err := r.plan()
		if r.wantStopped(err, operator.GuardEscrow); len(r.status().Members) != 2 {
			t.Error("a second stolen node stays a member, because no people were named")
		}
	})
}

func TestANewPlanDoesWhatIsLeftOfATheft(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.Stolen, r.request.Expires = true, 3*time.Minute // the stolen node still runs, and leads
		if r.old.Embedder != nil {
			must(t, r.old.Embedder.RemoveServer(clustertest.ServerOf(r.old).ID, 0, 0).Error())
			virtualtime.Sleep(5 * time.Second)
		}
		r.interrupts = func(who, done int, _ string) bool {
			if who == 0 && done == 4 {
				r.request.Retire = true // too early
			}
			return who == 0 && done == 4
		}
		r.wantStopped(r.run(r.wantPlan("remove reshare deal rewrap refill refill drop backup")), operator.GuardOrder)
		virtualtime.Sleep(r.request.Expires)
		r.request.Retire, r.request.Expires, r.interrupts = false, 0, nil
		r.finish("remove refill refill drop backup")

		r.request.Retire = true
		before := filepath.Join(r.folder(0), "before-rekey-"+r.status().DKEK.Rekey.FormerKCV+".backup")
		must(t, os.Rename(before, before+"-away"))
		r.wantStopped(r.run(r.wantPlan("retire backup")), operator.GuardBackup)
		_, err := r.as(0).Backup(t.Context(), before)
		must(t, err)
		r.wantStopped(r.run(r.wantPlan("retire backup")), operator.GuardBackup)
		must(t, os.Rename(before+"-away", before))
		_, err = r.as(0).Client().KeyDelete(t.Context(), api.KeyDeleteRequest{Key: "k", AfterSeconds: new(int64(1))})
		must(t, err)
		virtualtime.Sleep(2 * time.Minute)
		if err := r.run(r.wantPlan("retire backup")); !strings.Contains(fmt.Sprint(err), "will become unrecoverable: k@1") {
			t.Fatalf("nobody was asked about a destroyed key: %v", err)
		}
		r.configs[0].Confirm = func(context.Context, operator.Question) error { return nil }
		r.finish("retire backup")
	})
}

func TestAnEarlierRekeyDoesNotCountForATheft(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		clustertest.RekeyUpTo(r.Cluster, api.RekeyRefill) // the node was the writer, and has only the former DKEK
		r.lose(r.old)
		r.request.Stolen = true
		_, err := r.plan()
		r.wantStopped(err, operator.GuardOrder)
	})
}

func TestATheftNamesTheOpenCeremonyOfARekey(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		var opened api.Ceremony
		_, err := r.as(0).Client().Do(t.Context(), api.DKEKRekey, api.RekeyRequest{Step: api.RekeyDeal}, &opened)
		must(t, err)
		r.request.Stolen = true
		_, err = r.as(0).PlanReplacement(t.Context(), r.request)
		if hint := operator.Hint(err); !strings.Contains(hint, "ceremony deny "+opened.ID) {
			t.Errorf("%v: %s", err, hint)
		}
	})
}

func TestAStolenNodeStaysWhileItsShareIsNeeded(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.Add()
		r.Add()
		r.lose(r.old, r.Members[2])
		r.request.Stolen = true
		if _, err := r.plan(); !strings.Contains(operator.Hint(err), "still a member") || len(r.status().Members) != 5 {
			t.Fatal(err)
		}
		r.Members[2].Start()
		virtualtime.Sleep(15 * time.Second)
		p := r.wantPlan("remove reshare deal rewrap refill refill drop backup")
		warnings := fmt.Sprint(p.Steps[1].Warnings)
		if !strings.Contains(warnings, r.Members[3].Name+" gets no share") {
			t.Error(warnings)
		}
	})
}

func TestAReplacementWithoutAMajorityNamesTheRecovery(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.request.Stolen = true
		want := func(hint string) {
			t.Helper()
			if _, err := r.plan(); !strings.Contains(operator.Hint(err), hint) {
				t.Errorf("want %s: %v: %s", hint, err, operator.Hint(err))
			}
		}
		r.request.Node = "node"
		want("the full name")
		r.request.Node = r.old.Name
		r.lose(r.old, r.Members[2])
		want("if they are lost, run nodectl cluster restore")
		r.lose(r.Members[1])
		r.old.Start() // its answer does not count
		want("logs or machines are lost, run nodectl cluster restore")
	})
}

// withACard plans a replacement while a holder has a card and no scratch device. toSoftware takes the card away.
func (r *replacing) withACard() (p *operator.Plan, toSoftware func()) {
	r.request.With = r.Add().Name
	card := r.Members[2]
	clustertest.MakeHardware(card)
	r.lose(r.old)
	return r.wantPlan("remove provision reshare backup"), func() {
		card.Close()
		card.Config.Device.Device = card.Device
		card.Start()
		virtualtime.Sleep(15 * time.Second)
	}
}

func TestAReplacementWaitsForDrills(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		p, toSoftware := r.withACard()
		advice := fmt.Sprintf("plug in the spare at %s, and run nodectl dkek drill --node %[1]s", r.Members[2].Name)
		if err := r.run(p); !strings.Contains(fmt.Sprint(err), advice) {
			t.Fatal(err)
		}
		status, err := r.as(0).Client().ClusterStatus(t.Context())
		must(t, err)
		if all := fmt.Sprint(status.Warnings); !strings.Contains(all, advice) || strings.Contains(all, "a reshare is due") {
			t.Errorf("the warnings: %s", all)
		}
		toSoftware() // which can prove shares
		c, err := r.as(0).Drill(t.Context(), api.DrillRequest{Node: r.Members[2].Name})
		must(t, err)
		r.approveAndWait(c)
		must(t, r.run(p))
	})
}

func TestAReplacementNeedsNoSpareWithMemory(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		r.Members[2].Config.ScratchInMemory = true
		p, _ := r.withACard()
		want := "in the memory of " + r.Members[2].Name + " (scratch: memory)"
		if !strings.Contains(fmt.Sprint(p.Lines), want) {
			t.Errorf("the review does not name the node: %v", p.Lines)
		}
		must(t, r.run(p))
	})
}

func TestAFollowUpReshareNamesTheNodesWithoutASpare(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		card, added := r.Members[2], r.Add()
		card.Config.ScratchInMemory = true
		clustertest.MakeHardware(card)
		virtualtime.Sleep(15 * time.Second)
		op := operator.New(r.OperatorConfig(0))
		opened, err := op.ReplaceDevice(t.Context(), api.ReplaceRequest{
			Node: added.Name, Replaces: r.old.Name, CeremonyTerms: api.CeremonyTerms{Reason: "dead"},
		})
		must(t, err)
		review, err := op.Explain(t.Context(), opened)
		must(t, err)
		if want := "in the memory of " + card.Name; !strings.Contains(fmt.Sprint(review.Lines), want) {
			t.Errorf("the review does not name the node: %v", review.Lines)
		}
	})
}

func TestAReplacementShowsTheDKEKToNoFurtherHost(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		p, toSoftware := r.withACard()
		if len(p.Steps[2].SeesDKEK) != 3 {
			t.Errorf("%v see the DKEK", p.Steps[2].SeesDKEK)
		}
		r.approveAndExit(p)
		r.beginAlone(p)
		toSoftware()
		r.wantInfeasible(p, "different kind of device", "remove provision reshare backup")
	})
}

func TestAReplacementKeepsAHigherThreshold(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		id := clustertest.OpenReshare(t, r.Leader(), node.CeremonyOptions{Threshold: 3})
		r.Approve(id, 2)
		r.Done(id)
		r.request.With = r.Add().Name
		virtualtime.Sleep(5 * time.Second)
		if r.finish("provision reshare remove backup"); r.status().DKEK.Threshold != 3 {
			t.Errorf("%+v", r.status().DKEK)
		}
	})
}

func TestAlteredStepsOfAReplacementAreRefused(t *testing.T) {
	withReplacement(t, func(t *testing.T, r *replacing) {
		stolen, _ := r.old.View().Member(r.old.ID())
		r.request.With, r.request.Stolen = r.Add().Name, true
		r.lose(r.old)
		plans := []*operator.Plan{r.finish("remove provision reshare deal rewrap refill refill refill drop backup")}
		r.request.Retire = true
		plans = append(plans, r.finish("retire backup"))
		opens := r.opensOf(plans)
		const dealing, all = "reshare deal retire", "provision reshare deal rewrap refill retire"
		for name, row := range map[string]struct {
			kinds string
			alter func(*fsm.CeremonyRequest)
		}{
			"the stolen node opens": {all, func(o *fsm.CeremonyRequest) { o.Opener = stolen.Holder() }},
			"the stolen node deals": {dealing, func(o *fsm.CeremonyRequest) { o.Plan.Dealers[0] = stolen.Holder() }},
			"the stolen node holds": {dealing, func(o *fsm.CeremonyRequest) { o.Plan.Holders[0] = stolen.Holder() }},
			"fewer holders":         {dealing, func(o *fsm.CeremonyRequest) { o.Plan.Holders = o.Plan.Holders[1:] }},
			"a lower threshold":     {dealing, func(o *fsm.CeremonyRequest) { o.Plan.Threshold-- }},
			"a higher threshold":    {dealing, func(o *fsm.CeremonyRequest) { o.Plan.Threshold++ }},
			"share files":           {dealing, func(o *fsm.CeremonyRequest) { o.Files = []int{1, 1} }},
			"another retire":        {dealing, func(o *fsm.CeremonyRequest) { o.Retire[0]++ }},
			"no new DKEK":           {"deal", func(o *fsm.CeremonyRequest) { o.Plan.Previous[0]++ }},
			"a new DKEK":            {"reshare retire", func(o *fsm.CeremonyRequest) { clear(o.Plan.Previous[:]) }},
			"a successor":           {"provision refill", func(o *fsm.CeremonyRequest) { o.Successor = &fsm.Successor{} }},
			"an outage":             {all, func(o *fsm.CeremonyRequest) { o.AcceptOutage = true }},
			"an outage by field":    {all, func(o *fsm.CeremonyRequest) { o.AcceptOutage = true }},
			"collection":            {all, func(o *fsm.CeremonyRequest) { o.AllowCollection = true }},
			"the stolen DKEK":       {"refill", func(o *fsm.CeremonyRequest) { o.Source.KCV = opens["deal"]().Source.KCV }},
			"another former DKEK":   {"rewrap", func(o *fsm.CeremonyRequest) { o.Rewrap.Former.KCV[0]++ }},
			"another writer":        {"rewrap", func(o *fsm.CeremonyRequest) { o.Rewrap.Writer[0]++ }},
			"no checker":            {"rewrap", func(o *fsm.CeremonyRequest) { o.Recipients = o.Recipients[:1] }},
			"another device": {"refill", func(o *fsm.CeremonyRequest) {
				o.Reason = strings.NewReplacer(" 6]", " 7]", " 7]", " 8]", " 8]", " 6]").Replace(o.Reason)
			}},
		} {
			for kind := range strings.FieldsSeq(row.kinds) {
				o := opens[kind]()
				row.alter(o)
				for _, p := range plans {
					if named, err := r.as(1).CheckAgainstStep(p, o); named != "" && err == nil {
						t.Errorf("%s: %s is permitted", kind, name)
					}
				}
			}
		}
	})
}

// opensOf returns, for each kind of step, a function that gives a copy of a ceremony request which the step permits.
func (r *replacing) opensOf(plans []*operator.Plan) map[string]func() *fsm.CeremonyRequest {
	opens := map[string]func() *fsm.CeremonyRequest{}
	for c := range r.Leader().View().Ceremonies() {
		parse := func() *fsm.CeremonyRequest {
			o, err := fsm.ParseCeremonyRequest(c.Open)
			must(r.t, err)
			return o
		}
		for _, p := range plans {
			kind, err := r.as(1).CheckAgainstStep(p, parse())
			must(r.t, err)
			opens[kind] = parse
		}
	}
	return opens
}
