package simulation_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A session is the processes of the people who follow one command. Only the goroutine of the step uses the world.
type session struct {
	*world
	*command
	approvers []*person
	processes map[*person]func() // the functions that kill them
	exits     chan exit
	advanced  chan struct{}

	kills      int          // how many more processes may be killed
	incident   func() error // nil once it has happened
	incidentAt float64      // the part of the steps that is done by then
	disturbed  bool         // something else than a kill has happened, so the command may have to be given again
	cancelled  bool
	undoFault  func() // nil unless the fault of beginFault lasts

	approverRuns func(planProgress) program
	attend       func(planProgress) error // if set, what people do at the machines: at each progress, and each second

	mu       sync.Mutex
	progress planProgress
}

// planProgress is what the author's process shows.
type planProgress struct {
	id, detail  string
	file        []byte
	done, steps int
}

type exit struct {
	of  *person
	err error
}

var errLeft = errors.New("the plan is left unfinished")

func (w *world) newSession(c *command, needed []*person) *session {
	s := &session{
		world: w, command: c, processes: map[*person]func(){}, exits: make(chan exit), advanced: make(chan struct{}, 1),
		kills: w.rand.IntN(6), incidentAt: w.rand.Float64(), approverRuns: approving,
	}
	for _, p := range shuffled(w, w.cluster.Operators) {
		if p != c.author && (len(s.approvers) < neededOperators-1 || slices.Contains(needed, p) || w.oneIn(4)) {
			s.approvers = append(s.approvers, p)
		}
	}
	incidents := []func() error{nil, s.restartNodes, s.loseJournal, s.cancelByAnybody, s.leave, s.leave}
	s.incident = incidents[w.rand.IntN(len(incidents))]
	return s
}

func (s *session) shown() planProgress {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress
}

func (s *session) publish(progress planProgress) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.progress = progress
	select {
	case s.advanced <- struct{}{}:
	default:
	}
}

// drive is the program of the author.
func (s *session) drive(ctx context.Context, op *operator.Operator) error {
	p, err := s.plan(ctx, op)
	if errors.Is(err, operator.ErrUnchanged) || err == nil && p.Done == len(p.Steps) {
		return nil
	} else if err != nil {
		return err
	} else if err := op.ApprovePlan(ctx, p); err != nil {
		return err
	}
	file, err := p.Encode()
	must(err)
	progress := func(done int, detail string) { s.publish(planProgress{p.ID, detail, file, done, len(p.Steps)}) }
	options := operator.PlanOptions{Folder: s.command.folder, Progress: progress}
	if keys := s.command.keys[s.author.Name]; keys != nil {
		options.EscrowKeys = func(context.Context) ([]*age.X25519Identity, error) { return keys, nil }
	}
	return op.FollowPlan(ctx, p, options)
}

// approving returns the program of an approver. If no node has the plan after a moment, it takes the file.
func approving(plan planProgress) program {
	return func(ctx context.Context, op *operator.Operator) error {
		retry.Sleep(ctx, 10*time.Millisecond)
		p, err := op.ReviewPlan(ctx, plan.id)
		if errors.Is(err, &api.Error{Code: api.CodeNotFound}) || err == nil && p.Refusal != nil {
			p, err = op.ReadPlan(ctx, plan.file)
		}
		if err != nil {
			return err
		} else if err := op.ApprovePlan(ctx, p); err != nil {
			return err
		}
		return op.FollowPlan(ctx, p, operator.PlanOptions{})
	}
}

// launch starts the process of a person.
func (s *session) launch(who *person) {
	p, run := process{caller: s.somewhere(who)}, s.drive
	if who != s.author {
		run = s.approverRuns(s.shown())
	}
	if s.kills--; s.kills >= 0 {
		p = s.doomed(p.caller, pick(s.world, []int64{10, 30, 100}))
	}
	ctx, kill := context.WithCancel(s.ctx())
	op := s.operatorOf(ctx, p, kill)
	s.processes[who] = kill
	go func() {
		defer kill()
		err := run(ctx, op)
		if op.Close(); ctx.Err() != nil {
			err = errKilled
		}
		s.exits <- exit{who, err}
	}()
}

// alone runs a program that is not killed.
func (s *session) alone(who *person, run program) error {
	op := s.operatorOf(s.ctx(), process{caller: s.somewhere(who)}, nil)
	defer op.Close()
	return run(s.ctx(), op)
}

func (s *session) killAll() {
	for _, kill := range s.processes {
		kill()
	}
	for len(s.processes) > 0 {
		delete(s.processes, (<-s.exits).of)
	}
}

// run returns when all processes have succeeded, or one has failed. Those that are killed start again.
func (s *session) run() (err error) {
	defer s.killAll()
	s.settled = false
	s.publish(planProgress{})
	s.launch(s.author)
	var repairDue, seconds <-chan time.Time
	if s.attend != nil {
		seconds = time.Tick(time.Second)
	}
	if s.undoFault != nil {
		repairDue = time.After(faultLasts)
	}
	for followed, limit := "", time.After(2*patience); len(s.processes) > 0 && err == nil; {
		select {
		case <-s.advanced:
			now := s.shown()
			if followed == "" && now.id != "" {
				followed = now.id
				plansEnd.require(now.id != s.command.ended, "the command goes on with the cancelled plan")
				for _, p := range s.approvers {
					s.launch(p)
				}
			}
			resumable.require(now.id == followed, "the same command makes a second plan")
			if s.mixed && strings.Contains(now.detail, "new DKEK shares to be tested") {
				refusalsDue.require(s.lackedScratch, "%s", now.detail)
				s.say("  the plan waits for drills")
				s.awaitsDrills = true
				return s.leave()
			}
			if err = s.causeIncident(now); err == nil && s.attend != nil {
				err = s.attend(now)
			}
		case <-seconds:
			err = s.attend(s.shown())
		case <-repairDue:
			s.endFault()
		case e := <-s.exits:
			if delete(s.processes, e.of); e.err == errKilled {
				s.say("  the process of %s is killed after step %d", e.of.Name, s.shown().done)
				s.launch(e.of)
			} else if e.err != nil {
				err = fmt.Errorf("%s: %w", e.of.Name, e.err)
				s.repeatLostCancellation(e)
			}
		case <-limit:
			now := s.shown()
			plansEnd.require(false, "%d processes wait after step %d of %d: %s",
				len(s.processes), now.done, now.steps, now.detail)
		}
	}
	return err
}

func (s *session) causeIncident(now planProgress) error {
	incident := s.incident
	if incident == nil || now.id == "" || now.done < int(s.incidentAt*float64(now.steps)) {
		return nil
	}
	s.incident = nil
	time.Sleep(pick(s.world, []time.Duration{0, 5 * time.Millisecond, 50 * time.Millisecond, 300 * time.Millisecond}))
	s.say("  after step %d of %d:", s.shown().done, now.steps)
	return incident()
}

func (s *session) leave() error {
	s.say("  all processes are killed, and nobody goes on for now")
	return errLeft
}

func (s *session) restartNodes() error {
	members := some(s.world, s.running())
	s.fault("  %v start again", members)
	s.disturbed = true
	for _, m := range members {
		s.intention.restart(s.world, m)
	}
	return nil
}

func (s *session) loseJournal() error {
	who := pick(s.world, append(slices.Clone(s.approvers), s.author))
	s.killAll()
	_, path := s.ownClusterFile(who)
	must(os.RemoveAll(path + ".plans"))
	if who == s.author {
		s.journalLost = true
	}
	s.disturbed = true
	return fmt.Errorf("%s has lost the journal", who.Name)
}

// cancelByAnybody checks that all processes end by themselves.
func (s *session) cancelByAnybody() error {
	s.endFault()
	s.cancel(pick(s.world, s.cluster.Operators))
	for limit := time.After(patience); len(s.processes) > 0; {
		select {
		case e := <-s.exits:
			if delete(s.processes, e.of); e.of == s.author && errors.Is(e.err, operator.ErrPlanCancelled) {
				s.command.ended = s.shown().id
			}
			plansEnd.require(e.err == nil || e.err == errKilled || errors.Is(e.err, operator.ErrPlanCancelled) ||
				s.disturbed || s.refuses(s.world, e.err), "%s is not told of the cancellation: %v", e.of.Name, e.err)
		case <-limit:
			plansEnd.require(false, "a process goes on after the cancellation")
		}
	}
	s.cancelled = true
	return operator.ErrPlanCancelled
}

// repeatLostCancellation follows threats.md if an approver has exited because the author has resumed a cancelled plan:
// "cancel again if all nodes restart before they have seen it".
func (s *session) repeatLostCancellation(e exit) {
	isResumed := slices.Contains(s.cancelledPlans, s.shown().id)
	if isResumed && e.of != s.author && errors.Is(e.err, operator.ErrPlanCancelled) {
		s.cancel(e.of)
	}
}

func (s *session) cancel(who *person) {
	s.say("  %s cancels the plan", who.Name)
	err := s.alone(who, func(ctx context.Context, op *operator.Operator) error {
		p, err := op.ReadPlan(ctx, s.shown().file)
		if err != nil {
			return err
		}
		return op.CancelPlan(ctx, p, "simulated")
	})
	plansEnd.require(err == nil, "%s cannot cancel the plan: %v", who.Name, err)
	s.cancelledPlans = append(s.cancelledPlans, s.shown().id)
}

// deny ends a ceremony that is in the way, unless it has ended by itself.
func (s *session) deny(id string) {
	s.say("  the ceremony that is in the way is denied")
	s.denied = append(s.denied, id)
	s.alone(s.author, func(ctx context.Context, op *operator.Operator) error {
		c, err := op.Client().CeremonyShow(ctx, api.CeremonyQuery{ID: id})
		if err == nil {
			_, err = op.Client().CeremonyDeny(ctx, sign(s.author, fsm.DomainDeny, c))
		}
		return err
	})
}

// awaitRest lets the nodes finish the requests of processes that have ended, and elect a leader.
func (s *session) awaitRest() { time.Sleep(10 * time.Second) }
