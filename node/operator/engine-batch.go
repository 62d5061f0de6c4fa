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
	// maxKeyRequests is how many new keys are created at a time.
	maxKeyRequests = 8
	// keysPerPage is small, since a page may have only one key of the plan.
	keysPerPage = 50
	// quickCreation is how soon a device must have created keys to be asked for several at a time.
	quickCreation = 500 * time.Millisecond
)

// preferLeader sends the requests of a long plan of changes to the leader, which learns of commits first.
func (r *planRun) preferLeader(ctx context.Context) {
	if rest := r.plan.steps[r.next:]; len(rest) <= maxOpenSteps || !rest[maxOpenSteps].inRound() {
		return
	}
	status, _ := r.client.ClusterStatus(ctx) // without an answer the plan is only slower
	for _, m := range r.trust.Members() {
		if m.ID == status.Leader {
			r.client.Prefer(m.Address)
		}
	}
}

// postpone reports whether the author's approval of a ceremony is left to signPostponed.
func (r *planRun) postpone(at *planned, c api.Ceremony) bool {
	o, err := fsm.ParseOpen(c.Open)
	if err != nil || r.postponed == nil || !at.inRound() || !awaitsAuthor(at, c, o) {
		return false
	}
	r.postponed[at] = c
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
	defer r.muteVerbs()()
	for i, at := range steps {
		ceremonies[i].Warnings = nil // the verb has shown them
		_, err := r.poll(ctx, 0, func() (bool, error) {
			_, err := r.verbsFor(at).approveOwn(ctx, ceremonies[i])
			return true, err
		})
		if err != nil {
			return at, err
		}
	}
	return nil, nil
}

// checkAhead lets the gate check a batch of ceremonies together.
func (r *planRun) checkAhead(ctx context.Context, ceremonies []api.Ceremony) {
	if !r.choseNode {
		r.choseNode = true
		r.preferLeader(ctx)
	}
	r.gate.checkAhead(ctx, ceremonies)
}

type keyAnswer struct {
	key api.Key
	err error
}

// keyAnswers has the answers to requests that were sent before their steps' turn.
type keyAnswers map[*planned]keyAnswer

// showKey returns the key of a step. For steps without a ceremony it reads a page of the list of keys, which also
// answers for the following steps if they are sorted by name.
func (v *planView) showKey(ctx context.Context, at *planned) (api.Key, error) {
	name := at.step.(*keyStep).After.Name
	if at.ceremony != 0 || name == "" {
		return v.client.KeyShow(ctx, api.KeyQuery{Key: name})
	} else if known, ok := v.knownKeys[at]; ok {
		return known.key, known.err
	}
	before := []byte(name + "~") // no name has this character or a later one
	before[len(name)-1]--
	page, err := v.client.KeyList(ctx, api.KeyListQuery{After: string(before), Limit: keysPerPage})
	if err != nil {
		return api.Key{}, err
	}
	for _, s := range at.plan.steps[at.index:] {
		c, ok := s.step.(*keyStep)
		if !ok || s.first != at.first ||
			s != at && (c.After.Name < name || page.Next != "" && c.After.Name > page.Next) {
			break
		}
		v.knownKeys[s] = keyAnswer{err: &api.Error{Code: api.CodeNotFound}}
		if i := slices.IndexFunc(page.Keys, func(k api.Key) bool { return k.Name == c.After.Name }); i >= 0 {
			v.knownKeys[s] = keyAnswer{key: page.Keys[i]}
		}
	}
	return v.knownKeys[at].key, v.knownKeys[at].err
}

// createKey creates the key of the first due step. If the device was quick, it creates the next keys too.
// Requests that queue at a slow device could time out, so RSA keys are always created one at a time.
func (r *planRun) createKey(ctx context.Context) error {
	at, steps := r.due[0], r.due[:min(len(r.due), maxKeyRequests)]
	defer delete(r.created, at)
	if answer, sent := r.created[at]; sent {
		return answer.err
	}
	if i := slices.IndexFunc(steps, func(s *planned) bool {
		_, sent := r.created[s]
		return !r.createsQuickly || sent || s.newKey() == nil || strings.HasPrefix(s.newKey().Type, "rsa")
	}); i >= 0 {
		steps = steps[:max(i, 1)]
	}
	began, answers := time.Now(), make([]keyAnswer, len(steps))
	var requests sync.WaitGroup
	for i, s := range steps {
		requests.Go(func() { _, answers[i].err = r.client.KeyCreate(ctx, *s.newKey()) })
	}
	requests.Wait()
	for i, s := range steps {
		r.created[s] = answers[i]
	}
	r.createsQuickly = answers[0].err == nil && time.Since(began) < quickCreation
	return answers[0].err
}
