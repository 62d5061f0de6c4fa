package simulation_test

import "fmt"

// A property is what must hold in every run.
type property string

const (
	keysStay    property = "an acknowledged key works under its name, version and public key until it is deleted"
	keysStop    property = "a key that is disabled or deleted is not used, nor is any key by a client without the right"
	approvals   property = "nothing that needs approvals happens without them"
	limitsHold  property = "a client stays within its limits"
	recorded    property = "every result has its record in the required sink"
	explained   property = "an audit record says who acted, and what about"
	rights      property = "a caller with rights gets a result or is told to try again"
	operatorsDo property = "operators can always remove an operator or a client, and disable a key"
	statusHolds property = "what status and a plan promise comes true"
	formerEnds  property = "after the drop, the former DKEK opens nothing in a new backup"
	allEnds     property = "when the faults end, everything that was begun ends"

	filesOpen     property = "the files that people keep bring the keys back"
	recordsStay   property = "what a backup records as removed, destroyed or exposed stays so in a new cluster"
	serviceStays  property = "a new cluster has the clients, limits, rules and policy of the backup, and no others"
	theftShows    property = "once a theft is reported, no key that the thief can open is called safe"
	clientsFollow property = "an application follows the members of its cluster, and trusts no other node"
	noSilentLoss  property = "a step that loses something is refused, unless the loss is announced"
	resumable     property = "what a killed process of an operator has begun can be resumed"
	plansEnd      property = "a plan ends with its result or stops for a cause, and a cancelled plan does not go on"
	claimsHold    property = "the status claims no protection that a trial refutes"
	refusalsDue   property = "the cause that a refusal names is there"

	accessNarrows  property = "after a restore, no caller can do what the base or uncontained evidence forbids"
	materialStays  property = "a restore retains each version that is live in its evidence, unless the loss is accepted"
	numbersStay    property = "in all histories of a key, one version number denotes one key material"
	lostAreFenced  property = "a lost node that returns after a restore is fenced"
	clustersDiffer property = "nothing that is signed in a new cluster is accepted by the original, or the reverse"
	switchIsDue    property = "no node switches without enough signatures, with a leader, or with a log that has grown"

	lastCopyStays property = "no acknowledged key is erased from its last copy"
	neverOlder    property = "a node never serves a state older than one that it has served"
	periodsHold   property = "no version is destroyed before its whole period has passed in running time"
	clocksRecover property = "once the clocks are right again, deletions complete and valid clients work"
)

// A failure is a property that does not hold. It ends its run, as the value of a panic.
type failure struct {
	property property
	detail   string
}

// require ends the run unless ok.
func (p property) require(ok bool, format string, args ...any) {
	if !ok {
		panic(&failure{p, fmt.Sprintf(format, args...)})
	}
}
