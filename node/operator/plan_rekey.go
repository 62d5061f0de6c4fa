package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/node/api"
)

// The steps in this file are those of [Rekey] and [Retire], whose code carries them out.

// rekeyIsPast reports whether the replacement of a DKEK has finished a step.
func rekeyIsPast(st api.Status, former, step string) bool {
	order := []string{api.RekeyDeal, api.RekeyRewrap, api.RekeyRefill, api.RekeyDrop, api.RekeyRetire, api.RekeyDone}
	now := st.DKEK.Rekey
	return now != nil && now.FormerKCV == former && slices.Index(order, now.Step) > slices.Index(order, step)
}

// rekeyTerms name a rekey by the check value of the DKEK that it replaces.
type rekeyTerms struct {
	Former string `json:"former"`
}

func (s rekeyTerms) validate() error {
	kcv, err := dkek.ParseKCV(s.Former)
	return cmp.Or(err, checkEqual("check value", s.Former, kcv.String()))
}

func (s rekeyTerms) isPast(ctx context.Context, v *planView, step string) (bool, error) {
	st, err := v.status(ctx)
	return rekeyIsPast(st, s.Former, step), err
}

// backupName is that of the backup from before the rekey. It does not depend on the plan, so a later plan finds it.
func (s rekeyTerms) backupName() string { return "before-rekey-" + s.Former + ".backup" }

// newestBackup returns the path of the last backup that completeBefore has written, or else that of the first.
func (s rekeyTerms) newestBackup(r *planRun) string {
	first := filepath.Join(r.options.Folder, s.backupName())
	newest := first
	for n := 2; !isAbsent(fmt.Sprintf("%s.%d", first, n)); n++ {
		newest = fmt.Sprintf("%s.%d", first, n)
	}
	return newest
}

// rekeyer returns the procedure for a step, and the status. It waives no guard.
func (s rekeyTerms) rekeyer(ctx context.Context, r *planRun, at *planned) (*rekeyer, api.Status, error) {
	p := Rekey{Before: filepath.Join(r.options.Folder, s.backupName()), Terms: at.ceremonyTerms()}
	for _, other := range at.plan.steps {
		if rewrap, ok := other.step.(*rewrapStep); ok {
			p.Hosts = api.RekeyHosts{Writer: rewrap.Writer, Checker: rewrap.Checker}
		}
	}
	k := &rekeyer{Rekey: p, op: r.op}
	st, err := k.status(ctx)
	return k, st, cmp.Or(err, checkNotLost(st))
}

// settles reports whether a warning of the nodes only asks for a step that the plan has.
func (p *Plan) settles(warning string) bool {
	return warning == safety.EscrowStop && slices.ContainsFunc(p.steps, func(at *planned) bool {
		return at.rekeyed && at.ceremony == fsm.CeremonyEscrow
	})
}

// dealStep generates a new DKEK.
type dealStep struct {
	rekeyTerms
	shareTerms
}

func (s *dealStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.facts(at, "generate a new DKEK")
	facts.details = []string{"the author first writes the backup " + s.backupName()}
	facts.final = "the DKEK " + s.Former + " is replaced"
	facts.pauses = "no key can be created, rotated or imported until devices have the new DKEK"
	facts.newDKEK, facts.answers = true, []Topic{TopicRekey, TopicFewerHolders}
	return facts, cmp.Or(err, s.validate(), checkEqual("DKEK", s.Former, at.plan.doc.KCV))
}

func (s *dealStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return s.isPast(ctx, v, api.RekeyDeal)
}

func (s *dealStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	k, st, err := s.rekeyer(ctx, r, at)
	if err != nil {
		return none, err
	}
	if err := r.checkAtMajority(ctx, s.checkRefills); err != nil {
		return none, err
	}
	k.addsBackups = true
	k.lacksEscrow = !at.plan.settles(safety.EscrowStop)
	return k.deal(ctx, st)
}

// checkRefills refuses a deal whose refills would stop, since no key could be made from then on.
func (s *dealStep) checkRefills(st api.Status) error {
	st.DKEK.KCV, st.DKEK.Rekey = "", &api.Rekey{FormerKCV: s.Former, FormerThreshold: s.Threshold}
	refills := refillsOf(st)
	stops := slices.Concat(refills.Unavailable, refills.Failures)
	if len(refills.Hardware) > 1 {
		stops = append(stops, refills.Failing()...)
	}
	if len(stops) == 0 {
		return nil
	}
	return blocked(GuardDevices, "do what that says, and give the same command again; nodectl dkek rekey begins regardless",
		errors.New("the DKEK is not replaced yet, because the rekey would stop half way: "+strings.Join(stops, "; ")))
}

func (s *dealStep) permits(r *planRun, at *planned, o *fsm.Open) error {
	return s.check(r, at, o, dkekChange{replaces: true})
}

// rewrapStep wraps every key under the new DKEK.
type rewrapStep struct {
	rekeyTerms
	Writer  string `json:"writer"`
	Checker string `json:"checker"`
}

func (s *rewrapStep) describe(at *planned) (stepFacts, error) {
	hosts, err := at.plan.staying(s.Writer, s.Checker)
	if err != nil {
		return stepFacts{}, err
	}
	names := api.RekeyHosts{Writer: hosts[0].Name, Checker: hosts[1].Name}
	return stepFacts{
		text:     "wrap every key under the new DKEK, at " + describe.Hosts(names),
		seesDKEK: []string{names.Writer, names.Checker}, warnings: []string{exposure(names)},
		ceremony: fsm.CeremonyRewrap, fields: []string{"Rewrap"},
	}, s.validate()
}

func (s *rewrapStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return s.isPast(ctx, v, api.RekeyRewrap)
}

func (s *rewrapStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	k, st, err := s.rekeyer(ctx, r, at)
	if err != nil {
		return api.Ceremony{}, err
	}
	return k.rewrap(ctx, st)
}

func (s *rewrapStep) permits(_ *planRun, at *planned, o *fsm.Open) error {
	hosts, _ := at.plan.staying(s.Writer, s.Checker) // describe has checked them
	return cmp.Or(checkRewrap(o, endpointsOf(hosts)), checkEqual("former DKEK", o.Rewrap.Former.KCV.String(), s.Former))
}

// refillStep gives one device the new DKEK.
type refillStep struct {
	rekeyTerms
	provisionStep
}

func (s *refillStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.provisionStep.describe(at)
	m, _ := at.plan.member(s.Node)
	if facts.text = "load the new DKEK into the device of " + m.Name; !devicekind.Named(m.DeviceKind).Software {
		facts.text = "erase the device of " + m.Name + ", and load the new DKEK and the keys"
		facts.pauses = "one card or token at a time is out of service while it is erased and filled"
	}
	return facts, cmp.Or(err, s.validate())
}

func (s *refillStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	st, err := v.status(ctx)
	return rekeyIsPast(st, s.Former, api.RekeyRewrap) && isFilled(st, s.Node), err
}

func (s *refillStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	if err := s.guard(ctx, r, at, nil); err != nil {
		return api.Ceremony{}, err
	}
	return s.provisionStep.do(ctx, r, at)
}

func (s *refillStep) guard(ctx context.Context, r *planRun, _ *planned, _ *fsm.Open) error {
	return r.checkAtMajority(ctx, s.checkDue)
}

// checkDue applies the guards of [Rekey] to this device.
func (s *refillStep) checkDue(st api.Status) error {
	if err := checkNotLost(st); err != nil {
		return err
	} else if !rekeyIsPast(st, s.Former, api.RekeyRewrap) {
		return blocked(GuardOrder, "nodectl dkek rekey does that", errors.New("the keys must be rewrapped first"))
	}
	name := deviceOf(st, s.Node).Name
	if !slices.Contains(st.DKEK.Rekey.NotRefilled, name) { // an earlier try has erased it
		return nil
	}
	due, waiting, err := (&rekeyer{}).dueRefills(st)
	switch {
	case err != nil:
		return err
	case waiting != "":
		return stepWaits(waiting)
	case !devicekind.Named(due[0].Kind).Software: // the plan says which card or token is next
		due = refillsOf(st).Hardware
	}
	if !slices.ContainsFunc(due, func(d safety.Device) bool { return d.Name == name }) {
		return blocked(GuardDevices, "nodectl dkek rekey --check says why; then give the same command again",
			fmt.Errorf("the device of %s cannot be refilled now", name))
	}
	return nil
}

// dropStep waits until the leader has dropped the former wrapped keys.
type dropStep struct{ rekeyTerms }

func (s *dropStep) describe(*planned) (stepFacts, error) {
	return stepFacts{text: "wait until no key is wrapped under the former DKEK any more"}, s.validate()
}

func (s *dropStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return s.isPast(ctx, v, api.RekeyDrop)
}

func (s *dropStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	_, st, err := s.rekeyer(ctx, r, at)
	if err == nil && !rekeyIsPast(st, s.Former, api.RekeyDrop) {
		err = stepWaits(st.DKEK.Rekey.Todo)
	}
	return none, err
}

// retireStep erases the shares of the former DKEK.
type retireStep struct {
	rekeyTerms
	shareTerms
}

func (s *retireStep) describe(at *planned) (stepFacts, error) {
	facts, err := s.facts(at, "erase the shares of the former DKEK "+s.Former+", and replace those of the present one")
	facts.details = []string{"the author first checks that a new backup has every key version of " + s.backupName()}
	facts.final = "no backup from before the DKEK was replaced can be restored afterwards, " +
		"nor such a backup of a program that embeds the nodes; key versions that were destroyed since are lost"
	facts.fields, facts.answers = append(facts.fields, "Retire"), []Topic{TopicRetire}
	return facts, cmp.Or(err, s.validate())
}

func (s *retireStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	return s.isPast(ctx, v, api.RekeyRetire)
}

func (s *retireStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	before := s.newestBackup(r)
	if isAbsent(before) {
		return none, blocked(GuardBackup,
			"copy the backup from before the rekey there; if it is lost, see docs/tasks/rekey.md",
			fmt.Errorf("%s does not exist", before))
	}
	state, err := r.op.Step(ctx, Retire{
		Before: before, After: r.backupPath(at), Holders: s.Holders, Threshold: s.Threshold, Terms: at.ceremonyTerms(),
	})
	if err != nil || state.Done {
		return none, err
	}
	return state.Ceremonies[0], nil
}

func (s *retireStep) permits(r *planRun, at *planned, o *fsm.Open) error {
	return s.check(r, at, o, dkekChange{retires: s.Former})
}
