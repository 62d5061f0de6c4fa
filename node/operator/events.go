package operator

import (
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// Event is a message for the user, which is passed to [Config].Notify.
type Event struct {
	Kind EventKind
	Text string // one line, without control characters
}

// EventKind is a string that specifies how to display an [Event]. Later releases may add kinds.
type EventKind = session.EventKind

const (
	EventInfo     EventKind = session.EventInfo     // what was done, or comes next
	EventNote     EventKind = session.EventNote     // something unusual
	EventWarning  EventKind = session.EventWarning  // a risk
	EventProgress EventKind = session.EventProgress // the status of a wait; replaces the last one, and may equal it
	EventBusy     EventKind = session.EventBusy     // work has started; worth showing only if it takes long
	EventIdle     EventKind = session.EventIdle     // the wait or the work is over; it has no text
)

// Question is a prompt to confirm a risky action, which is passed to [Config].Confirm.
type Question struct {
	Topic Topic
	Text  string // what happens if the caller agrees
}

// Topic is a string that identifies the subject of a [Question]. Later releases may add topics: refuse
// those that you do not know.
type Topic = session.Topic

const (
	// TopicNewMembers asks whether to approve a ceremony with members that only a node has vouched for.
	// [Operator.AcceptMembers] avoids the question.
	TopicNewMembers Topic = session.TopicNewMembers
	// TopicWipeDevice asks whether to erase the device that a member has reported.
	TopicWipeDevice Topic = session.TopicWipeDevice
	// TopicRetireDevice asks whether to record a former device as wiped, lost or kept.
	TopicRetireDevice Topic = session.TopicRetireDevice
	// TopicRemoveStolen asks whether to remove a stolen member, and to record its device as lost.
	TopicRemoveStolen Topic = session.TopicRemoveStolen
	// TopicDKEKHost asks whether a host that a node has chosen may see the DKEK.
	TopicDKEKHost Topic = session.TopicDKEKHost
	// TopicDestroyedKeys asks whether a plan may retire a DKEK whose backup has key versions that were destroyed since.
	TopicDestroyedKeys Topic = session.TopicDestroyedKeys
	// TopicRepeatStep asks whether to sign a second ceremony for the same step of a [Plan].
	TopicRepeatStep Topic = session.TopicRepeatStep
)
