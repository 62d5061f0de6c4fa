package engine

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/gate"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// This file speeds up plans with many changes. A Raft follower learns of a commit up to 100 ms after the leader, and
// delays its responses until then, so alternating between writes and reads would be slow. Instead, the author opens
// several ceremonies, checks all of them, and then signs all of them. Keys are also read and created in batches.
//
// The author is the operator whose program executes the plan. The gate checks each ceremony against the plan before
// signing it. A group is a sequence of steps that may run in any order. A batchable change is a step that changes a
// client, a key or a rule. A verb is an operator action from package verbs, such as approving a ceremony.

const (
	// maxParallelKeyCreates limits how many keys are created concurrently.
	maxParallelKeyCreates = 8
	// keysPerPage is the page size in showKey. It is small because a page may contain only one of the plan's keys.
	keysPerPage = 50
	// fastCreationLimit is the time within which a batch of keys must be created for the next batch to be concurrent.
	fastCreationLimit = 500 * time.Millisecond
)

// preferLeader directs requests to the leader, which learns of commits first. It does so only if the plan appears to
// need several batches. A batch has at most maxOpenSteps ceremonies, so the test is whether the plan still has a
// batchable change immediately after that many steps.
func (r *Run) preferLeader(ctx context.Context) {
	if rest := r.plan.Steps[r.nextStep:]; len(rest) <= maxOpenSteps || !rest[maxOpenSteps].IsBatchableChange() {
		return
	}
	status, _ := r.Client.ClusterStatus(ctx) // a failure only makes the plan slower
	for _, m := range r.Trust.Members() {
		if m.ID == status.Leader {
			r.Client.Prefer(m.Address)
		}
	}
}

// tryPostpone queues the author's approval of c for signPostponed if that is possible, and reports whether it did.
func (r *Run) tryPostpone(step *plan.Step, c api.Ceremony) bool {
	// Postponing is safe only if the other approvers wait for the author, so that they cannot complete c meanwhile.
	req, err := fsm.ParseCeremonyRequest(c.Open)
	batching := r.postponed != nil && step.IsBatchableChange() // driveBatch creates r.postponed for each batch
	if err != nil || !batching || !gate.NeedsAuthorApproval(step, c, req) {
		return false
	}
	r.postponed[step] = c
	return true
}

// signPostponed signs the postponed ceremonies of the open steps through the gate. On error, it also returns the step
// that failed.
func (r *Run) signPostponed(ctx context.Context, open []startedStep) (*plan.Step, error) {
	var steps []*plan.Step
	var ceremonies []api.Ceremony
	for _, started := range open {
		if c, ok := r.postponed[started.Step]; ok {
			steps, ceremonies = append(steps, started.Step), append(ceremonies, c)
		}
	}
	r.postponed = nil // makes ApproveOpened sign instead of postponing again
	r.precheck(ctx, ceremonies)
	defer r.muteVerbs()() // the plan reports its own progress
	for i, step := range steps {
		ceremonies[i].Warnings = nil // already shown when the ceremony was opened
		_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
			_, err := r.verbsFor(step).ApproveOpened(ctx, ceremonies[i])
			return true, err // Poll is used only to retry transient errors
		})
		if err != nil {
			return step, err
		}
	}
	return nil, nil
}

// precheck has the gate check a batch of ceremonies together. The first call also runs preferLeader.
func (r *Run) precheck(ctx context.Context, ceremonies []api.Ceremony) {
	if !r.leaderChecked {
		r.leaderChecked = true
		r.preferLeader(ctx)
	}
	r.Gate.Precheck(ctx, ceremonies)
}

type keyResult struct {
	key api.Key
	err error
}

// keyResults holds the results of key requests, which may have been sent in a batch before their step was reached.
type keyResults map[*plan.Step]keyResult

// showKey returns the key that a [plan.KeyChange] step creates or changes. If the step has no ceremony, showKey reads a
// page of the key list, and caches the results for the following steps of the group as far as the page covers them.
// That saves requests when the steps are sorted by key name.
func (v *memberView) showKey(ctx context.Context, step *plan.Step) (api.Key, error) {
	name := step.Terms.(*plan.KeyChange).After.Name
	if hasCeremony := step.Ceremony != 0; hasCeremony || name == "" {
		return v.Client.KeyShow(ctx, api.KeyQuery{Key: name})
	} else if known, ok := v.cachedKeys[step]; ok {
		return known.key, known.err
	}

	// Start the page after a string that sorts just before name, such as "kex~" for "key". No key name contains "~" or
	// a character that sorts after it.
	before := []byte(name + "~")
	before[len(name)-1]--
	page, err := v.Client.KeyList(ctx, api.KeyListQuery{After: string(before), Limit: keysPerPage})
	if err != nil {
		return api.Key{}, err
	}
	for _, candidate := range step.Plan.Steps[step.Index:] {
		change, ok := candidate.Terms.(*plan.KeyChange)
		if !ok || candidate.GroupStart != step.GroupStart {
			break
		}
		offPage := change.After.Name < name || (page.Next != "" && change.After.Name > page.Next)
		if candidate != step && offPage {
			break
		}
		// The name is within the page's range, so the key exists only if the page lists it.
		v.cachedKeys[candidate] = keyResult{err: &api.Error{Code: api.CodeNotFound}}
		if i := slices.IndexFunc(page.Keys, func(k api.Key) bool { return k.Name == change.After.Name }); i >= 0 {
			v.cachedKeys[candidate] = keyResult{key: page.Keys[i]}
		}
	}
	return v.cachedKeys[step].key, v.cachedKeys[step].err
}

// createKey creates the key of the current step, r.unstarted[0]. It may create the keys of the following steps
// concurrently, and stores those results in r.createdAhead until it is called for their steps.
func (r *Run) createKey(ctx context.Context) error {
	if result, sent := r.createdAhead[r.unstarted[0]]; sent {
		delete(r.createdAhead, r.unstarted[0]) // a retry must send the request again
		return result.err
	}
	steps, start := r.nextKeyBatch(), time.Now()
	results := make([]keyResult, len(steps))
	var requests sync.WaitGroup
	for i, s := range steps {
		requests.Go(func() { _, results[i].err = r.Client.KeyCreate(ctx, *s.KeyCreateRequest()) })
	}
	requests.Wait()
	for i := 1; i < len(steps); i++ {
		r.createdAhead[steps[i]] = results[i]
	}
	r.createsQuickly = results[0].err == nil && time.Since(start) < fastCreationLimit
	return results[0].err
}

// nextKeyBatch returns the steps whose keys are to be created together. Requests that queue at a slow device could
// time out, so a batch has several steps only if the previous batch was fast. An RSA key is always created alone.
func (r *Run) nextKeyBatch() []*plan.Step {
	steps := r.unstarted[:min(len(r.unstarted), maxParallelKeyCreates)]
	endsBatch := func(s *plan.Step) bool {
		// A later step cannot join the batch if its request was already sent, or if it creates no key.
		_, sent := r.createdAhead[s]
		return !r.createsQuickly || sent || s.KeyCreateRequest() == nil ||
			strings.HasPrefix(s.KeyCreateRequest().Type, "rsa")
	}
	if i := slices.IndexFunc(steps, endsBatch); i >= 0 {
		return steps[:max(i, 1)] // always include the first step
	}
	return steps
}
