package proctest

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/keycustodian/keycustodian/node/api"
)

// This file checks the history of one key name for linearizability. Create, rotate, disable, enable,
// delete, undelete, and a list of the latest state must each take effect at one instant between the
// request and the response. A change of state applies to all versions of the key.

// An Act is an operation on one key. An opStatus classifies its result.
type (
	Act      string
	opStatus string
)

const (
	ActCreate   Act = "create"
	ActRotate   Act = "rotate"
	ActDisable  Act = "disable"
	ActEnable   Act = "enable"
	ActDelete   Act = "delete"  // in a month
	ActDestroy  Act = "destroy" // delete at once
	ActUndelete Act = "undelete"
	ActList     Act = "list"

	opDone       opStatus = "done"
	opUnknown    opStatus = "perhaps" // the result is unknown
	opNotDone    opStatus = "nothing" // certainly not done, for another reason than the key's state
	opExists     opStatus = "exists"
	opNotFound   opStatus = "not found"
	opWrongState opStatus = "wrong state"
)

// outcome is the result of an act. versions are those in a list.
type outcome struct {
	status   opStatus
	versions []listedVersion
}

// listedVersion is a version as an answer shows it.
type listedVersion struct{ state, public string }

// modelVersion is a version in the model. Its public key is "" until an answer has shown it,
// and never changes afterwards.
type modelVersion struct {
	state  string // one of the API's states
	before string // of a pending version: the state to which undelete returns it
	due    bool   // a pending version may be destroyed at any instant
	public string
}

// keyModel is porcupine's model of one name. Its state is a []modelVersion, which is empty if
// there is no key. If several states are possible, the model follows all of them.
func keyModel() porcupine.Model {
	nondeterministic := porcupine.NondeterministicModel{
		Init: func() []any { return []any{[]modelVersion(nil)} },
		Step: func(state, input, output any) []any {
			var next []any
			for _, versions := range stepKey(state.([]modelVersion), input.(Act), output.(outcome)) {
				next = append(next, versions)
			}
			return next
		},
		Equal:             func(a, b any) bool { return slices.Equal(a.([]modelVersion), b.([]modelVersion)) },
		DescribeOperation: func(input, output any) string { return fmt.Sprintf("%v -> %v", input, output) },
		DescribeState:     func(state any) string { return fmt.Sprint(state) },
	}
	return nondeterministic.ToModel()
}

// stepKey returns the states in which a key may be after an act with this outcome. It returns
// none if the outcome is impossible.
func stepKey(versions []modelVersion, what Act, out outcome) [][]modelVersion {
	if what == ActList {
		return afterList(versions, out.versions)
	}
	switch out.status {
	case opNotDone:
		return [][]modelVersion{versions}
	case opUnknown:
		return append(afterChange(versions, what), versions)
	case opDone:
		return afterChange(versions, what)
	case opExists:
		if what == ActCreate && len(versions) > 0 {
			return [][]modelVersion{versions}
		}
	case opNotFound:
		if what != ActCreate && len(versions) == 0 {
			return [][]modelVersion{versions}
		}
	case opWrongState:
		return afterRefusal(versions, what)
	}
	return nil
}

// afterChange makes the change, if it is possible.
func afterChange(versions []modelVersion, what Act) [][]modelVersion {
	next := slices.Clone(versions)
	fresh := modelVersion{state: api.VersionEnabled}
	switch what {
	case ActCreate:
		if len(versions) > 0 {
			return nil
		}
		return [][]modelVersion{{fresh}}
	case ActRotate:
		if len(versions) == 0 || !usable(versions[len(versions)-1]) {
			return nil
		}
		return [][]modelVersion{append(next, fresh)}
	case ActUndelete:
		return afterUndelete(next)
	}
	changed := false
	for i, v := range next {
		if !usable(v) {
			continue
		}
		changed = true
		switch what {
		case ActDisable:
			next[i].state = api.VersionDisabled
		case ActEnable:
			next[i].state = api.VersionEnabled
		case ActDelete, ActDestroy:
			next[i].state, next[i].before, next[i].due = api.VersionPending, v.state, what == ActDestroy
		}
	}
	if !changed {
		return nil
	}
	return [][]modelVersion{next}
}

func usable(v modelVersion) bool {
	return v.state == api.VersionEnabled || v.state == api.VersionDisabled
}

// afterUndelete undeletes the pending versions, at least one of them. Each version that is due
// may have been destroyed before.
func afterUndelete(versions []modelVersion) (all [][]modelVersion) {
	var pending []int
	for i, v := range versions {
		if v.state == api.VersionPending {
			pending = append(pending, i)
		}
	}
	for gone := range 1 << len(pending) {
		if gone == 1<<len(pending)-1 {
			break // all of them
		}
		next, possible := slices.Clone(versions), true
		for bit, i := range pending {
			v := versions[i]
			if gone>>bit&1 == 1 {
				possible = possible && v.due
				next[i] = modelVersion{state: api.VersionDestroyed, public: v.public}
			} else {
				next[i] = modelVersion{state: v.before, public: v.public}
			}
		}
		if possible {
			all = append(all, next)
		}
	}
	return all
}

// afterRefusal returns the possible states after a refusal because of the key's state.
func afterRefusal(versions []modelVersion, what Act) [][]modelVersion {
	if len(versions) == 0 {
		return nil
	}
	switch what {
	case ActRotate:
		if !usable(versions[len(versions)-1]) {
			return [][]modelVersion{versions}
		}
	case ActUndelete:
		next := slices.Clone(versions)
		for i, v := range next {
			if v.state == api.VersionPending && !v.due {
				return nil
			}
			if v.state == api.VersionPending {
				next[i] = modelVersion{state: api.VersionDestroyed, public: v.public}
			}
		}
		return [][]modelVersion{next}
	case ActDisable, ActEnable, ActDelete, ActDestroy:
		if !slices.ContainsFunc(versions, usable) {
			return [][]modelVersion{versions}
		}
	}
	return nil
}

// afterList compares a list with the state. The list may show public keys that the state did
// not have.
func afterList(versions []modelVersion, list []listedVersion) [][]modelVersion {
	if len(list) != len(versions) {
		return nil
	}
	next := slices.Clone(versions)
	for i, v := range versions {
		if v.state == api.VersionPending && v.due && list[i].state == api.VersionDestroyed {
			next[i] = modelVersion{state: api.VersionDestroyed, public: v.public}
		}
		if next[i].state != list[i].state || v.public != "" && v.public != list[i].public {
			return nil
		}
		next[i].public = list[i].public
	}
	return [][]modelVersion{next}
}

// history is what several clients did with one name.
type history struct {
	name  string
	acts  []porcupine.Operation
	signs []signing
}

// forever is the end of an act whose result is unknown.
const forever = math.MaxInt64

// signing is a use of a key, with times like those of acts. Signing is not linearizable: a node
// goes by the state that it knows, which may be old by up to stale.
type signing struct {
	call, ret int64
	stale     time.Duration
	version   int      // version that signed; 0 for none
	status    opStatus // opDone, opWrongState or opNotFound
	signature []byte
}

func (h *history) linearizable(timeout time.Duration) porcupine.CheckResult {
	return porcupine.CheckOperationsTimeout(keyModel(), h.acts, timeout)
}

// describe returns the history as text, in the order of the calls.
func (h *history) describe() string {
	acts := slices.Clone(h.acts)
	slices.SortFunc(acts, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	var b strings.Builder
	fmt.Fprintf(&b, "%s:\n", h.name)
	for _, a := range acts {
		ret := "never"
		if a.Return != forever {
			ret = time.Duration(a.Return).Round(time.Microsecond).String()
		}
		fmt.Fprintf(&b, "  client %d, %v to %s: %v -> %v\n",
			a.ClientId, time.Duration(a.Call).Round(time.Microsecond), ret, a.Input, a.Output)
	}
	return b.String()
}

// badSigns returns the uses that are wrong: no state of the key explains them that was in force
// at any time from stale before the request until the answer.
func (h *history) badSigns() (bad []string) {
	for _, s := range h.signs {
		from := s.call - int64(s.stale)
		why := ""
		switch s.status {
		case opDone:
			why = h.whyNotEnabled(s, from)
		case opWrongState:
			why = h.whyEnabled(s, from)
		case opNotFound:
			// A node asks for the newest state before it says that there is no key.
			for _, a := range h.acts {
				if a.Input == ActCreate && a.Output.(outcome).status == opDone && a.Return < s.call {
					why = "it was created before"
				}
			}
		}
		if why != "" {
			bad = append(bad, fmt.Sprintf("%s: sign by version %d from %v to %v -> %s: %s",
				h.name, s.version, time.Duration(s.call), time.Duration(s.ret), s.status, why))
		}
	}
	return bad
}

// whyNotEnabled returns why version s.version cannot have been the newest one and enabled at
// any time between from and s.ret.
func (h *history) whyNotEnabled(s signing, from int64) string {
	made, newer := 0, 0 // versions that may exist by then, and newer ones that existed before
	for _, a := range h.acts {
		status := a.Output.(outcome).status
		if a.Input != ActCreate && a.Input != ActRotate || status != opDone && status != opUnknown {
			continue
		}
		if a.Call < s.ret {
			made++
		}
		if status == opDone && a.Return < from {
			newer++
		}
	}
	switch {
	case made < s.version:
		return "there was no such version yet"
	case newer > s.version:
		return fmt.Sprintf("version %d was the newest long before", newer)
	}
	for _, off := range h.acts {
		if !disables(off) || off.Output.(outcome).status != opDone || off.Return >= from {
			continue
		}
		again := slices.ContainsFunc(h.acts, func(on porcupine.Operation) bool {
			status := on.Output.(outcome).status
			brings := enables(on) || on.Input == ActRotate || on.Input == ActCreate
			return brings && (status == opDone || status == opUnknown) && on.Return > off.Call && on.Call < s.ret
		})
		if !again {
			return fmt.Sprintf("%v was done long before, and not taken back", off.Input)
		}
	}
	return ""
}

// whyEnabled returns why the key must have been enabled all the time between from and s.ret.
func (h *history) whyEnabled(s signing, from int64) string {
	for _, off := range h.acts {
		status := off.Output.(outcome).status
		if !disables(off) || status != opDone && status != opUnknown || off.Call > s.ret {
			continue
		}
		over := slices.ContainsFunc(h.acts, func(on porcupine.Operation) bool {
			return enables(on) && on.Output.(outcome).status == opDone && on.Call > off.Return && on.Return < from
		})
		if !over {
			return ""
		}
	}
	return "it was enabled all the time"
}

func disables(a porcupine.Operation) bool {
	return a.Input == ActDisable || a.Input == ActDelete || a.Input == ActDestroy
}

func enables(a porcupine.Operation) bool { return a.Input == ActEnable || a.Input == ActUndelete }
