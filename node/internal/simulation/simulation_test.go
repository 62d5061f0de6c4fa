package simulation_test

import (
	"flag"
	"fmt"
	"iter"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

var (
	onlySeed  = flag.Uint64("seed", 0, "run only this seed")
	firstSeed = flag.Uint64("from", 0, "the first seed with -for, where 0 draws one, or with -twice")
	duration  = flag.Duration("for", 0, "run one seed after the other for this long")
	shorten   = flag.Duration("shorten", time.Minute, "how long to shorten the steps of a failure")
	goOn      = flag.Bool("go-on", false, "go on with the next seed after a failure")
	onlyPlans = flag.Bool("plans", false, "skip the seeds that draw no plans")
	onlyPort  = flag.Bool("transit", false, "skip the seeds that draw no tokens and logins")
	onlyMixed = flag.Bool("mixed", false, "skip the seeds whose nodes are all alike")
	onlyNodes = flag.Int("nodes", 0, "skip the seeds whose clusters start with another number of nodes")
	allLost   = flag.Bool("all-lost", false, "shorten each run, and end it with the loss of all machines and a few more steps")
	nodeLogs  = flag.Bool("logs", false, "print the logs of the nodes")
)

const (
	fewSeeds    = 2 // without flags, TestSimulation runs the seeds from 1 to this number
	usualSeeds  = 6 // and TestMoreSeeds goes on to this one
	stepsPerRun = 60
)

// An action is something that a user does, or that happens to a cluster.
type action struct {
	name   string
	weight int // how often it is drawn, compared with the others
	do     func(*world)
}

func actions() []action {
	return slices.Concat(keyActions(), ruleActions(), attachedActions(), approverActions(),
		peopleActions(), madeActions(), clusterActions(), restoreActions(), rekeyActions(), faultActions(),
		keptActions(), hardwareActions(), settingActions())
}

func actionNamed(name string) action {
	return those(actions(), func(a action) bool { return a.name == name })[0]
}

// A step is an action, and the seed of its choices. So steps can be left out without changing the
// choices of the others.
type step struct {
	action
	seed uint64
}

// A script is a cluster, and what is done with it.
type script struct {
	seed  uint64
	setup setup
	steps []step
}

// draw returns the script of a seed. It leaves out about half of the actions: the others then meet
// far more often than if every run had all of them.
func draw(seed uint64) script {
	r := rand.New(rand.NewPCG(seed, 0))
	s := script{seed: seed, setup: drawSetup(r)}
	var urn []action
	for _, a := range actions() {
		if a.weight >= inEveryRun || r.IntN(2) == 0 {
			urn = append(urn, slices.Repeat([]action{a}, a.weight)...)
		}
	}
	theme := r.IntN(4)
	for _, a := range [][]action{nil, nil, hardwareActions(), settingActions()}[theme] {
		urn = append(urn, slices.Repeat([]action{a}, emphasis*a.weight)...)
	}
	if theme == 1 {
		urn = append(urn, disasterUrn()...)
		for _, name := range []string{"create", "escrow", "back up"} { // as people do on the first day
			s.steps = append(s.steps, step{actionNamed(name), r.Uint64()})
		}
	}
	for len(s.steps) < stepsPerRun {
		s.steps = append(s.steps, step{urn[r.IntN(len(urn))], r.Uint64()})
	}
	return s
}

// drawAll is draw with the features that only some seeds have.
func drawAll(seed uint64) script {
	s := draw(seed).withTransit().withMixed().withFewerNodes().withPlans().withSlowSyncs().withClocks()
	return s.withLoneStarts().withClockJumps().withLossOfAll().withDiskFault()
}

// withInserted inserts a step for each action at a random position.
func (s script) withInserted(r *rand.Rand, inserted []action) script {
	s.steps = slices.Clone(s.steps)
	for _, a := range inserted {
		s.steps = slices.Insert(s.steps, r.IntN(len(s.steps)), step{a, r.Uint64()})
	}
	return s
}

// urnOf has each action as often as its weight says.
func urnOf(all []action) (urn []action) {
	for _, a := range all {
		urn = append(urn, slices.Repeat([]action{a}, a.weight)...)
	}
	return urn
}

// emphasis multiplies the weights of one table in some runs, so that its faults meet before they are repaired.
const emphasis = 6

// inEveryRun is the weight from which no run leaves an action out.
const inEveryRun = 4

// An outcome is what came of a script.
type outcome struct {
	failure *failure // nil if all properties held
	taken   []step   // the steps that did anything, up to the failure
	story   []string // what they did, in words

	restores int // how many restores of the nodes' own logs were completed
}

// longestRun is real time. A run that waits for ever while timers fire is no deadlock to synctest.
const longestRun = 10 * time.Minute

func (s script) run(t *testing.T) (o outcome) {
	defer time.AfterFunc(longestRun, func() {
		debug.SetTraceback("all")
		panic("the run of the last seed does not end")
	}).Stop()
	defer seedRuntime(s.seed)()
	seedGenerators(t, s.seed) // not in the bubble, whose cleanup runs while its last goroutines may still draw
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, s.setup)
		defer func() {
			w.end()
			o.story, o.restores = w.story, w.restores
			if cause := recover(); cause != nil {
				var isFailure bool
				if o.failure, isFailure = cause.(*failure); !isFailure {
					panic(cause)
				}
			}
		}()
		w.start()
		for _, next := range s.steps {
			said := len(w.story)
			o.taken = append(o.taken, next)
			if w.take(next); len(w.story) == said {
				o.taken = o.taken[:len(o.taken)-1]
			}
			if w.over {
				return
			}
		}
		w.take(step{action: action{do: (*world).finish}})
		w.checkSubjects()
	})
	return o
}

// shortened leaves out steps as long as the same property fails, halves first and single steps last.
// It is not rapid's shrinking, which gives up on a failure that does not come every time.
func (s script) shortened(t *testing.T, best outcome) outcome {
	end := time.Now().Add(*shorten)
	for size := len(best.taken) / 2; size > 0; size /= 2 {
		for at := len(best.taken) - size; at >= 0 && time.Now().Before(end); at = min(at, len(best.taken)) - size {
			s.steps = slices.Delete(slices.Clone(best.taken), at, at+size)
			if o := s.run(t); o.failure != nil && o.failure.property == best.failure.property {
				best = o
			}
		}
	}
	return best
}

// seeds yields the seeds that the flags ask for.
func seeds(yield func(uint64) bool) {
	switch {
	case *onlySeed != 0:
		yield(*onlySeed)
	case *duration != 0:
		seed := *firstSeed
		if seed == 0 {
			seed = 1 + rand.Uint64N(1e9)
		}
		for end := time.Now().Add(*duration); time.Now().Before(end) && yield(seed); {
			seed++
		}
	default:
		between(1, fewSeeds)(yield)
	}
}

func between(first, last uint64) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		for seed := first; seed <= last && yield(seed); seed++ {
		}
	}
}

func TestSimulation(t *testing.T) {
	if *twice > 0 {
		countRepeats(t, max(1, *firstSeed), *twice)
		return
	}
	simulate(t, seeds)
}

func TestMoreSeeds(t *testing.T) {
	testtier.Slowest(t)
	simulate(t, between(fewSeeds+1, usualSeeds))
}

func simulate(t *testing.T, seeds iter.Seq[uint64]) {
	runs, restores, steps, taken := 0, 0, 0, map[string]int{}
	for seed := range seeds {
		if *onlyPlans && !drawsPlans(seed) || *onlyPort && !drawsTransit(seed) || *onlyMixed && !drawsMixed(seed) {
			continue
		}
		s := drawAll(seed)
		if *onlyNodes != 0 && s.setup.firstNodes() != *onlyNodes {
			continue
		}
		t.Logf("seed %d", seed) // a node that panics ends the process
		o := s.run(t)
		runs, restores, steps = runs+1, restores+o.restores, steps+len(o.taken)
		for _, step := range o.taken {
			taken[step.name]++
		}
		if o.failure == nil {
			if *onlySeed != 0 {
				t.Log(strings.Join(o.story, "\n"))
			}
			continue
		}
		first := len(o.taken)
		o = s.shortened(t, o)
		t.Errorf("seed %d fails at its step %d, after %d steps in all. Shortened to %d steps:\n%s\nThis does not hold: %s.\n%s\n"+
			"Repeat it: %s ./node/internal/simulation -run Simulation -seed %[1]d -all-lost=%[9]v",
			seed, first, steps, len(o.taken), strings.Join(o.story, "\n"), o.failure.property, o.failure.detail, goTest, *allLost)
		if !*goOn {
			return
		}
	}
	var counts []string
	for _, a := range slices.Concat(actions(), planActions(), transitActions(), mixedActions(), clockActions(),
		clockJumpActions(), servedActions(), diskActions()) {
		counts = append(counts, fmt.Sprintf("%s: %d", a.name, taken[a.name]))
	}
	t.Logf("%d runs, %d restores, %d steps (%s)", runs, restores, steps, strings.Join(counts, ", "))
}
