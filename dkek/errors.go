package dkek

import (
	"errors"
	"strings"
)

// A Reason classifies why a share, a sub-share or a share file was rejected. It is itself an error,
// which a [*ShareError] wraps, so callers can test for it with errors.Is(err, dkek.Forged).
//
// The string values are stable codes that may be sent to other nodes.
type Reason string

// The reasons for rejecting a share. A share consists of one sub-share from each dealer, and each
// sub-share is a point (x, y) in Shamir's scheme. A dealing is the data that a dealer publishes about its
// sub-shares. A plain share ([PlainShare]) is a standalone share for a person to store. The seal secret
// is the secret under which a node encrypts its share files.
const (
	TooFewShares     Reason = "too-few"       // fewer shares or sub-shares were supplied than are required
	Duplicate        Reason = "duplicate"     // the same share, holder or x coordinate occurs twice
	ZeroX            Reason = "zero-x"        // the x coordinate is 0, so this share alone would determine the result
	BadLength        Reason = "bad-length"    // the data has the wrong length, or a list the wrong number of entries
	WrongCluster     Reason = "wrong-cluster" // the share belongs to another cluster
	WrongEpoch       Reason = "wrong-epoch"   // the share belongs to another epoch
	WrongAttempt     Reason = "wrong-attempt" // the share belongs to another attempt in the same epoch
	WrongHolder      Reason = "wrong-holder"  // the share belongs to another holder
	WrongDealer      Reason = "wrong-dealer"  // the sub-share or dealing comes from another dealer
	WrongSharing     Reason = "wrong-sharing" // the share belongs to another sharing or set of plain shares
	NotParticipant   Reason = "not-holder"    // the node is not one of the expected holders or dealers
	Forged           Reason = "forged"        // the sub-share does not match its commitment, the dealer's hash of it
	DecryptionFailed Reason = "unopened"      // the ciphertext is for another key or ceremony, or was modified
	WrongSuite       Reason = "wrong-suite"   // the HPKE cipher suite is unknown, or is not that of the key
	WrongKind        Reason = "wrong-kind"    // the data is of another kind, such as a sub-share in place of a release
	Damaged          Reason = "damaged"       // the data is corrupt, as shown by its checksum or encoding
	Truncated        Reason = "truncated"     // the data is incomplete
	BadFormat        Reason = "bad-format"    // the data is not in the expected format, or not in canonical form
	WrongSealSecret  Reason = "wrong-seal"    // the file's checksum is valid, but the seal secret does not decrypt it
	WrongKCV         Reason = "wrong-kcv"     // the shares combine to a key with another check value
	AllZero          Reason = "all-zero"      // the shares combine to an all-zero DKEK
	Wiped            Reason = "wiped"         // the share or key was used after it had been wiped
)

// notRejected is the zero Reason. Functions that return a Reason return it for valid input.
const notRejected Reason = ""

// describe returns two phrases for error messages: what the reason means, and how to recover.
func (r Reason) describe() (meaning, remedy string) {
	switch r {
	case TooFewShares:
		return "too few shares", "bring more holders back"
	case Duplicate:
		return "the same share twice", "take another holder's"
	case ZeroX:
		return "x is 0", "take another holder's share"
	case BadLength:
		return "wrong length", "take another holder's share and reshare"
	case WrongCluster:
		return "belongs to another cluster", "use this cluster's share"
	case WrongEpoch:
		return "belongs to another epoch", "use the share of the epoch asked for"
	case WrongAttempt:
		return "belongs to another attempt", "use the share of the attempt that was completed"
	case WrongHolder:
		return "belongs to another holder", "return each share file to its owner"
	case WrongDealer:
		return "comes from another dealer", "ask that dealer itself"
	case WrongSharing:
		return "belongs to another sharing", "use shares of one sharing only"
	case NotParticipant:
		return "is not part of this sharing", "ask a node that is"
	case Forged:
		return "does not match its commitment", "take another holder's share and reshare"
	case DecryptionFailed:
		return "does not open: sealed for another key or transcript, or changed on the way", "ask its holder again"
	case WrongSuite:
		return "sealed with another suite", "use the suite of the recipient's key"
	case WrongKind:
		return "is another kind of thing", "use each form for its own purpose"
	case Damaged:
		return "checksum is wrong", "take an intact copy, or go on without this share"
	case Truncated:
		return "ends too early", "take an intact copy, or go on without this share"
	case BadFormat:
		return "is not in this format", "check that it is the right file"
	case WrongSealSecret:
		return "does not open under this seal secret", "give the seal secret that it was written with"
	case WrongKCV:
		return "key check value differs", "try another quorum: one of these shares was dealt wrongly"
	case AllZero:
		return "the shares cancel each other out",
			"give each share once: together they are a DKEK of zeros, which everybody has"
	case Wiped:
		return "was wiped before", "open it again"
	}
	return string(r), "see the documentation of this reason"
}

// Error returns a short description of the reason.
func (r Reason) Error() string {
	meaning, _ := r.describe()
	return meaning
}

// A ShareError reports that a share was rejected, and identifies the nodes involved.
type ShareError struct {
	Op     string // the operation that failed, such as "open release"
	Holder NodeID // the holder of the share; zero if unknown or not applicable
	Dealer NodeID // the dealer of the rejected sub-share; zero if unknown or not applicable
	Reason Reason
	Detail string // optional text for the message; must not contain secrets
}

// Error returns a message that names the operation, the nodes and the reason, and suggests a remedy.
func (e *ShareError) Error() string {
	var b strings.Builder
	b.WriteString("dkek: " + e.Op + ": ")
	if e.Holder != (NodeID{}) {
		b.WriteString("share of holder " + e.Holder.String() + ": ")
	}
	if e.Dealer != (NodeID{}) {
		b.WriteString("sub-share of dealer " + e.Dealer.String() + ": ")
	}
	meaning, remedy := e.Reason.describe()
	b.WriteString(meaning)
	if e.Detail != "" {
		b.WriteString(" (" + e.Detail + ")")
	}
	b.WriteString(": " + remedy)
	return b.String()
}

// Unwrap returns e.Reason.
func (e *ShareError) Unwrap() error { return e.Reason }

// ErrInvalidPlan is wrapped by errors which report that a [Plan] or a [Sharing] is inconsistent, or
// is not a valid successor of the previous sharing. An invalid [Dealing] causes a [*ShareError] instead.
var ErrInvalidPlan = errors.New("invalid plan")

// reasonOf returns the Reason that err wraps, or [DecryptionFailed] if it wraps none. It is used to
// classify the errors of [RecipientKey.decrypt].
func reasonOf(err error) Reason {
	var reason Reason
	if errors.As(err, &reason) {
		return reason
	}
	return DecryptionFailed
}
