package simulation_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

func planActions() []action {
	return []action{
		{"apply a file", 2, (*world).applyFile},
		{"replace a node", 1, func(w *world) { w.replaceNode(false) }},
		{"replace a stolen node", 1, func(w *world) { w.replaceNode(true) }},
		{"change the cluster", 2, (*world).changeCluster},
		{"go on with a plan", 0, func(w *world) {
			need(w.unfinished != nil && slices.Contains(w.cluster.Operators, w.unfinished.author))
			w.give(w.unfinished)
		}},
	}
}

func drawsPlans(seed uint64) bool { return seed%4 == 0 || drawsMixed(seed) }

// withPlans exchanges some steps for plans, if the seed draws any. It has its own generator, so that it does not change
// the seeds that find the known faults.
func (s script) withPlans() script {
	if !drawsPlans(s.seed) {
		return s
	}
	r, all := rand.New(rand.NewPCG(s.seed, 1)), planActions()
	urn := urnOf(all)
	const stepsPerPlan = 12 // a plan takes as long as several other steps
	plans := 3
	if s.setup.mixed { // its own actions have further ones
		plans = 2
	}
	s.steps = slices.Clone(s.steps[:plans*stepsPerPlan])
	for part := range slices.Chunk(s.steps, stepsPerPlan) {
		at := 4 + r.IntN(stepsPerPlan-5)
		part[at], part[len(part)-1] = step{urn[r.IntN(len(urn))], r.Uint64()}, step{all[len(all)-1], r.Uint64()}
		if at < len(part)-2 && r.IntN(3) == 0 {
			part[at-1].action, part[at+1].action = actionNamed("back up"), actionNamed("restore")
		}
	}
	return s
}

// An intention is what the author of a plan wants.
type intention interface {
	// prepare makes a settled cluster ready for the command, and returns the operators whose approval it needs.
	prepare(w *world) []*person
	// plan runs in the author's process, so it must not use the world.
	plan(context.Context, *operator.Operator) (*operator.Plan, error)
	// restart restarts a node while the plan runs, and does what the manual then demands.
	restart(w *world, m *member)
	// refuses reports whether the model has the cause for which the command has stopped.
	refuses(w *world, err error) bool
	// observe checks the state when all processes have ended, and brings the model up to date.
	observe(w *world, done bool)
}

// A command is an intention with its author, who may give it several times.
type command struct {
	intention
	author *person
	folder string
	keys   map[string][]*age.X25519Identity // the escrow keys, by person
	ended  string                           // the ID of a plan whose cancellation the author has seen
	// cancelledPlans has the IDs of all its cancelled plans. threats.md: if all nodes restart before the author has
	// seen a cancellation, the command goes on with that plan.
	cancelledPlans []string
}

// A stoppedPlan is one whose author saw some steps done and others not, and which nobody has cancelled.
type stoppedPlan struct {
	id          string
	incarnation uint64
	at          time.Time // by the author's clock, which does not jump
}

// give gives a command until its plan is done, refused, cancelled or left alone, and reports whether it is done.
func (w *world) give(c *command) (done bool) {
	resumed := w.unfinished == c
	w.unfinished = nil
	w.stopWaiting()
	if w.awaitsDrills {
		w.awaitsDrills = false
		w.proveShares()
	}
	w.settle()
	if !resumed {
		w.denyLeftovers()
	}
	isDealt := func(c api.Ceremony) bool { return c.Kind == "reshare" && c.State == api.CeremonyApproved }
	for range 20 { // if a fault has delayed it, its nodes try again after a pause; for a damaged share it waits for ever
		if !slices.ContainsFunc(w.status(caller{w.cluster.Operators[0], w.members[0]}).Ceremonies, isDealt) {
			break
		}
		time.Sleep(time.Second)
	}
	for _, p := range w.cluster.Operators { // they know of earlier joins and removals, but not of those in the plan
		w.execute(process{caller: w.somewhere(p)}, refreshMembers)
	}
	w.say("%s gives the command (again: %v): %v", c.author.Name, resumed, c.intention)
	s := w.newSession(c, c.prepare(w))
	defer s.killAll()
	s.disturbed = resumed
	if w.mixed && w.oneIn(2) {
		s.beginFault()
	}
	err := s.runToEnd()
	if err == nil && resumed { // other steps of the run may have undone steps of the plan
		err = s.runToEnd()
	}
	if err == nil {
		s.requireNothingLeft()
	} else {
		w.unfinished = c
	}
	s.awaitRest()
	w.stoppedPlan = nil
	if now := s.shown(); err != nil && !slices.Contains(c.cancelledPlans, now.id) && 0 < now.done && now.done < now.steps {
		w.stoppedPlan = &stoppedPlan{now.id, w.newestView().Incarnation(), time.Now()}
	}
	c.observe(w, err == nil)
	return err == nil
}

func refreshMembers(ctx context.Context, op *operator.Operator) error {
	_, err := op.RefreshMembers(ctx)
	return err
}

// runToEnd does what the errors of the command advise. It returns an error only if that has a cause.
func (s *session) runToEnd() error {
	for try := 1; ; try++ {
		err := s.run()
		hadFault := s.endFault()
		if err == nil || err == errLeft {
			return err
		}
		s.say("  it stops: %.200v", err)
		if errors.Is(err, operator.ErrPlanCancelled) && s.cancelled || s.refuses(s.world, err) {
			return err
		}
		if hadFault {
			try--
		}
		plansEnd.require(s.disturbed && try < 4, "%v (%s)", err, operator.Hint(err))
		s.awaitRest()
		// A hint names a plan by the first 16 digits of its ID, and a ceremony by all 32.
		toDeny := otherCeremony.FindAllStringSubmatch(err.Error()+operator.Hint(err), -1)
		isPlan := func(match []string) bool { return len(match[1]) == 16 }
		if slices.ContainsFunc(toDeny, isPlan) {
			s.cancel(s.author)
		}
		if strings.Contains(operator.Hint(err), "cluster refresh") {
			for _, p := range s.approvers {
				s.alone(p, refreshMembers)
			}
		}
		if ceremonies := slices.DeleteFunc(toDeny, isPlan); len(ceremonies) > 0 {
			s.deny(ceremonies[0][1])
		}
	}
}

// requireNothingLeft gives the command once more after its end.
func (s *session) requireNothingLeft() {
	if s.disturbed { // while a holder is silent, the command cannot know that the results of its plan stand
		s.awaitRest()
	}
	err := s.alone(s.author, func(ctx context.Context, op *operator.Operator) error {
		p, err := s.plan(ctx, op)
		if err == nil && p.Done < len(p.Steps) {
			return errors.New("it would " + p.Steps[p.Done].Text)
		}
		return err
	})
	plansEnd.require(err == nil || errors.Is(err, operator.ErrUnchanged), "the command after its end: %v", err)
}
