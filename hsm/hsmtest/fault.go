package hsmtest

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
)

// Op names a method of hsm.Device.
type Op string

// There is an Op for each method of [hsm.Device] except Capabilities.
const (
	OpInfo        Op = "Info"
	OpInitialise  Op = "Initialise"
	OpImportShare Op = "ImportShare"
	OpDKEK        Op = "DKEK"
	OpGenerate    Op = "Generate"
	OpList        Op = "List"
	OpDelete      Op = "Delete"
	OpWrap        Op = "Wrap"
	OpUnwrap      Op = "Unwrap"
	OpSync        Op = "Sync"
	OpSign        Op = "Sign"
	OpDecrypt     Op = "Decrypt"
	OpECDH        Op = "ECDH"
	OpSeal        Op = "Seal"
	OpOpen        Op = "Open"
	OpCMAC        Op = "CMAC"
	OpRandom      Op = "Random"
	OpLogin       Op = "Login"
	OpTries       Op = "Tries"
	OpChangePIN   Op = "ChangePIN"
	OpUnblockPIN  Op = "UnblockPIN"
	OpClose       Op = "Close"
)

// Flavour is the failure mode of an injected fault.
type Flavour int

const (
	// NotDone fails without touching the device.
	NotDone Flavour = iota
	// DoneButFailed performs the operation but returns an error.
	DoneButFailed
	// HangBefore skips the operation and blocks until the call's context is done, like an unresponsive
	// card. Close, and any call whose context cannot be cancelled, fails instead of blocking.
	HangBefore
	// HangAfter performs the operation and, if it succeeds, blocks like HangBefore.
	HangAfter
	// Slow injects no error. It performs the operation after the plan's Delay.
	Slow
)

// ErrInjected is the default for [Plan.Err]. It is not an [*hsm.Error], so the caller cannot tell
// whether the operation took effect.
var ErrInjected = errors.New("hsmtest: injected failure")

// Plan describes a fault: which calls fail, and how. The zero value fails the next call.
type Plan struct {
	Op      Op       // operation to match; empty matches any
	Slot    hsm.Slot // slot to match; 0 matches any
	Skip    int      // number of matching calls to pass through first
	Times   int      // number of calls to affect after that; 0 means 1, and negative means all
	Flavour Flavour
	Delay   time.Duration // delay before each affected call; virtual time in a synctest bubble
	Err     error         // error to return; nil means ErrInjected
}

// Call describes a device call to the functions set with [Faulty.Hook].
type Call struct {
	Op     Op
	Slot   hsm.Slot // 0 if the operation has none
	Number int      // counts the calls of this Op, from 1
}

// Faulty is a device with injected faults. Its methods may be called concurrently.
type Faulty struct {
	device hsm.Device

	mu     sync.Mutex
	plans  []Plan
	calls  map[Op]int
	before func(Call)
	after  func(Call, error)
}

var _ hsm.Device = (*Faulty)(nil)

// Fault wraps a device so that calls fail as planned. If several plans match a call, only the
// first one counts it.
func Fault(device hsm.Device, plans ...Plan) *Faulty {
	f := &Faulty{device: device, calls: map[Op]int{}}
	f.Plan(plans...)
	return f
}

// Plan appends plans to those that are still active.
func (f *Faulty) Plan(plans ...Plan) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, p := range plans {
		if p.Times == 0 {
			p.Times = 1
		}
		f.plans = append(f.plans, p)
	}
}

// Heal removes all plans. It does not release calls that are already blocked.
func (f *Faulty) Heal() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.plans = nil
}

// Pending returns the number of plans that have not yet affected as many calls as their Times
// specifies. Plans with a negative Times are not counted.
func (f *Faulty) Pending() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := 0
	for _, p := range f.plans {
		if p.Times > 0 {
			n++
		}
	}
	return n
}

// Calls returns the number of calls of op that have started. An empty op counts all operations.
func (f *Faulty) Calls(op Op) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	if op != "" {
		return f.calls[op]
	}
	n := 0
	for _, count := range f.calls {
		n += count
	}
	return n
}

// Hook sets functions that run before and after each call that has an [Op]. after receives the
// call's error. Either function may be nil, may block, and may call the device.
func (f *Faulty) Hook(before func(Call), after func(Call, error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.before, f.after = before, after
}

// Unwrapped returns the underlying device. Calls to it bypass the plans and hooks.
func (f *Faulty) Unwrapped() hsm.Device { return f.device }

// begin counts a call and returns the plan that applies to it, if any.
func (f *Faulty) begin(op Op, slot hsm.Slot) (call Call, plan *Plan, before func(Call), after func(Call, error)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls[op]++
	call = Call{op, slot, f.calls[op]}
	for i := range f.plans {
		p := &f.plans[i]
		if p.Op != "" && p.Op != op || p.Slot != 0 && p.Slot != slot {
			continue
		}
		if p.Skip > 0 {
			p.Skip--
			break
		}
		hit := *p
		if p.Times > 0 {
			if p.Times--; p.Times == 0 {
				f.plans = append(f.plans[:i:i], f.plans[i+1:]...)
			}
		}
		plan = &hit
		break
	}
	return call, plan, f.before, f.after
}

// run performs one call with its hooks and its plan. If a fault suppresses a successful result,
// run passes the result to discard, which may be nil.
func run[T any](
	ctx context.Context, f *Faulty, op Op, slot hsm.Slot, do func() (T, error), discard func(T),
) (T, error) {
	call, plan, before, after := f.begin(op, slot)
	if before != nil {
		before(call)
	}
	result, err := applyPlan(ctx, plan, do, discard)
	if after != nil {
		after(call, err)
	}
	return result, err
}

func applyPlan[T any](ctx context.Context, plan *Plan, do func() (T, error), discard func(T)) (T, error) {
	var none T
	if plan == nil {
		return do()
	}
	if plan.Delay > 0 {
		timer := time.NewTimer(plan.Delay)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-ctx.Done():
			return none, ctx.Err()
		}
	}
	failure := plan.Err
	if failure == nil {
		failure = ErrInjected
	}
	switch plan.Flavour {
	case Slow:
		return do()
	case DoneButFailed, HangAfter:
		result, err := do()
		if err != nil {
			return none, err // the operation itself failed
		}
		if discard != nil {
			discard(result)
		}
	}
	if (plan.Flavour == HangBefore || plan.Flavour == HangAfter) && ctx.Done() != nil {
		<-ctx.Done()
		return none, ctx.Err()
	}
	return none, failure
}
