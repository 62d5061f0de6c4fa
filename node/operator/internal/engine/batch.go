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

// A follower learns of a commit up to 100 ms after the leader, and holds back its answers until then. So a round of
// changes does not alternate between writing and reading: it opens several ceremonies, checks them, and signs them.

const (
	// maxParallelKeyCreates is how many new keys are created at a time.
	maxParallelKeyCreates = 8
	// keysPerPage is small, since a page may have only one key of the plan.
	keysPerPage = 50
	// fastCreationLimit is how soon a device must have created keys to be asked for several at a time.
	fastCreationLimit = 500 * time.Millisecond
)

// preferLeader sends the requests of a long plan of changes to the leader, which learns of commits first.
func (r *Run) preferLeader(ctx context.Context) {
	if rest := r.plan.Steps[r.next:]; len(rest) <= maxOpenSteps || !rest[maxOpenSteps].IsBatchableChange() {
		return
	}
	status, _ := r.Client.ClusterStatus(ctx) // without an answer the plan is only slower
	for _, m := range r.Trust.Members() {
		if m.ID == status.Leader {
			r.Client.Prefer(m.Address)
		}
	}
}

// tryPostpone reports whether the author's approval of a ceremony is left to signPostponed.
func (r *Run) tryPostpone(step *plan.Step, c api.Ceremony) bool {
	// Only a ceremony whose other approvers wait for the author can be postponed: nobody completes it meanwhile.
	req, err := fsm.ParseCeremonyRequest(c.Open)
	if err != nil || r.postponed == nil || !step.IsBatchableChange() || !gate.NeedsAuthorApproval(step, c, req) {
		return false
	}
	r.postponed[step] = c
	return true
}

// signPostponed passes the postponed ceremonies of some steps through the gate. With an error it returns the step.
func (r *Run) signPostponed(ctx context.Context, open []startedStep) (*plan.Step, error) {
	var steps []*plan.Step
	var ceremonies []api.Ceremony
	for _, started := range open {
		if c, ok := r.postponed[started.Step]; ok {
			steps, ceremonies = append(steps, started.Step), append(ceremonies, c)
		}
	}
	r.postponed = nil // so that ApproveOpened signs now, and does not postpone again
	r.precheck(ctx, ceremonies)
	defer r.muteVerbs()()
	for i, step := range steps {
		ceremonies[i].Warnings = nil // the verb has shown them
		_, err := r.Poll(ctx, noTimeout, func() (bool, error) {
			_, err := r.verbsFor(step).ApproveOpened(ctx, ceremonies[i])
			return true, err // Poll only repeats this after a transient error
		})
		if err != nil {
			return step, err
		}
	}
	return nil, nil
}

// precheck lets the gate check a batch of ceremonies together.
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

// keyResults has the answers to requests that were sent before their steps' turn.
type keyResults map[*plan.Step]keyResult

// showKey returns the key of a step. For steps without a ceremony it reads a page of the list of keys, which also
// answers for the following steps if they are sorted by name.
func (v *memberView) showKey(ctx context.Context, step *plan.Step) (api.Key, error) {
	name := step.Terms.(*plan.KeyChange).After.Name
	if step.Ceremony != 0 || name == "" {
		return v.Client.KeyShow(ctx, api.KeyQuery{Key: name})
	} else if known, ok := v.cachedKeys[step]; ok {
		return known.key, known.err
	}
	// The page begins after a text that sorts just before name: "kex~" for "key". No name has "~" or a later character.
	before := []byte(name + "~")
	before[len(name)-1]--
	page, err := v.Client.KeyList(ctx, api.KeyListQuery{After: string(before), Limit: keysPerPage})
	if err != nil {
		return api.Key{}, err
	}
	for _, s := range step.Plan.Steps[step.Index:] {
		c, ok := s.Terms.(*plan.KeyChange)
		if !ok || s.GroupStart != step.GroupStart {
			break
		}
		offPage := c.After.Name < name || page.Next != "" && c.After.Name > page.Next
		if s != step && offPage {
			break
		}
		v.cachedKeys[s] = keyResult{err: &api.Error{Code: api.CodeNotFound}}
		if i := slices.IndexFunc(page.Keys, func(k api.Key) bool { return k.Name == c.After.Name }); i >= 0 {
			v.cachedKeys[s] = keyResult{key: page.Keys[i]}
		}
	}
	return v.cachedKeys[step].key, v.cachedKeys[step].err
}

// createKey creates the key of the first due step, and may create the next keys with it. Their steps get those
// answers when it is their turn.
func (r *Run) createKey(ctx context.Context) error {
	if result, sent := r.created[r.due[0]]; sent {
		delete(r.created, r.due[0]) // another try sends the request again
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
		r.created[steps[i]] = results[i]
	}
	r.createsQuickly = results[0].err == nil && time.Since(start) < fastCreationLimit
	return results[0].err
}

// nextKeyBatch returns the due steps whose keys are created together. Requests that queue at a slow device could time
// out, so there are several only if the device was quick, and never for RSA keys.
func (r *Run) nextKeyBatch() []*plan.Step {
	steps := r.due[:min(len(r.due), maxParallelKeyCreates)]
	endsBatch := func(s *plan.Step) bool {
		_, sent := r.created[s]
		return !r.createsQuickly || sent || s.KeyCreateRequest() == nil || strings.HasPrefix(s.KeyCreateRequest().Type, "rsa")
	}
	if i := slices.IndexFunc(steps, endsBatch); i >= 0 {
		return steps[:max(i, 1)] // the first is due in any case
	}
	return steps
}
