package operator

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// A follower learns of a commit up to 100 ms after the leader, and holds back its answers until then. So a round of
// changes does not alternate between writing and reading: it opens several ceremonies, checks them, and signs them.

const (
	// checkLifetime is how long the members' answers about a ceremony count. After that, the gate asks again.
	checkLifetime = time.Second
	// maxKeyRequests is how many new keys are looked up or created at a time.
	maxKeyRequests = 8
	// quickCreation is how soon a device must have created keys to be asked for several at a time.
	quickCreation = 500 * time.Millisecond
)

// exactCeremony identifies a ceremony together with the bytes to sign.
type exactCeremony struct{ id, open string }

// inRound reports whether a step is a change of a client, key or rule.
func (at *planned) inRound() bool {
	_, ok := at.step.(Change)
	return ok && at.group != ""
}

// postpone reports whether the author's approval of a ceremony is left to signPostponed.
func (r *planRun) postpone(c api.Ceremony) bool {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || r.postponed == nil || !r.doing.inRound() || !r.doing.awaitsAuthor(c, o) {
		return false
	}
	r.postponed[r.doing] = c
	return true
}

// signPostponed passes the postponed ceremonies of some steps through the gate. With an error it returns the step.
func (r *planRun) signPostponed(ctx context.Context, open []begunStep) (*planned, error) {
	var steps []*planned
	var ceremonies []api.Ceremony
	for _, begun := range open {
		if c, ok := r.postponed[begun.planned]; ok {
			steps, ceremonies = append(steps, begun.planned), append(ceremonies, c)
		}
	}
	r.postponed = nil
	r.checkAhead(ctx, ceremonies)
	defer func() { r.doing = nil }()
	for i, at := range steps {
		r.doing = at
		_, err := r.poll(ctx, 0, func() (bool, error) {
			_, err := r.op.approveOwn(ctx, ceremonies[i])
			return true, err
		})
		if err != nil {
			return at, err
		}
	}
	return nil, nil
}

// checkAhead asks the members about several ceremonies before the first is signed. It stops at an error, which the
// gate finds again and reports.
func (r *planRun) checkAhead(ctx context.Context, ceremonies []api.Ceremony) {
	r.checked = map[exactCeremony]time.Time{}
	if len(ceremonies) < 2 {
		return
	}
	began := time.Now()
	for _, c := range ceremonies {
		asked := time.Now()
		at, o, err := r.checkWithPlan(c)
		if err != nil || !at.inRound() || asked.Sub(began) > checkLifetime/2 || r.checkOpen(ctx, at, c, o) != nil {
			return
		}
		r.checked[exactCeremony{c.ID, string(c.Open)}] = asked
	}
}

// newKey returns the request of a step that creates a key, and nil for other steps.
func (at *planned) newKey() *api.KeyCreateRequest {
	if c, ok := at.step.(*KeyChange); ok && c.Before == nil {
		return &c.After
	}
	return nil
}

type keyAnswer struct {
	key api.Key
	err error
}

// keyAnswers has the answers to requests that were sent before their steps' turn.
type keyAnswers map[*planned]keyAnswer

// take returns the answer for the first of some steps, once. If there is none yet, it calls send concurrently for
// that step and those that follow it, up to the first that does not fit.
func (a keyAnswers) take(
	steps []*planned, fits func(*planned) bool, send func(api.KeyCreateRequest) (api.Key, error),
) (api.Key, error) {
	at := steps[0]
	if _, ok := a[at]; !ok {
		steps = steps[:min(len(steps), maxKeyRequests)]
		ends := func(s *planned) bool { return s.first != at.first || s.newKey() == nil || !fits(s) }
		if i := slices.IndexFunc(steps, ends); i >= 0 {
			steps = steps[:max(i, 1)]
		}
		answers := make([]keyAnswer, len(steps))
		var requests sync.WaitGroup
		for i, s := range steps {
			requests.Go(func() { answers[i].key, answers[i].err = send(s.step.(*KeyChange).After) })
		}
		requests.Wait()
		for i, s := range steps {
			a[s] = answers[i]
		}
	}
	defer delete(a, at)
	return a[at].key, a[at].err
}

// showKey returns the key of a step. With a new key it looks up the next new keys too.
func (v *planView) showKey(ctx context.Context, at *planned) (api.Key, error) {
	show := func(q api.KeyCreateRequest) (api.Key, error) {
		return v.op.client.KeyShow(ctx, api.KeyQuery{Key: q.Name})
	}
	return v.knownKeys.take(at.plan.steps[at.index:], func(*planned) bool { return true }, show)
}

// createKey creates the key of the first due step. If the device was quick, it creates the next keys too.
// Requests that queue at a slow device could time out, so RSA keys are always created one at a time.
func (r *planRun) createKey(ctx context.Context) error {
	fits := func(s *planned) bool {
		_, sent := r.created[s]
		return r.createsQuickly && !sent && !strings.HasPrefix(s.newKey().Type, "rsa")
	}
	create := func(q api.KeyCreateRequest) (api.Key, error) { return r.op.client.KeyCreate(ctx, q) }
	_, sent := r.created[r.due[0]]
	began := time.Now()
	_, err := r.created.take(r.due, fits, create)
	if !sent {
		r.createsQuickly = err == nil && time.Since(began) < quickCreation
	}
	return err
}
