// Package dkek deals, checks, scales and combines the DKEK, the 32-byte key that wraps every
// backup, so that no host ever holds it whole.
//
// Every dealer calls [Deal] for an agreed [Plan], hands out the public [Dealing] and seals one
// sub-share to every holder ([SubShares.SealFor]). Each holder opens its sub-shares
// ([OpenSubShare]). When [NewSharing] has joined the dealings, [NewShare] makes the holder's
// share, which is kept in a file ([Share.SealAtRest]). To put the DKEK into a device, t holders
// release their bundles ([Share.SealRelease]) to one requester. The requester collects them in a
// [ReleaseCollector] and imports one [ReleaseCollector.ComputePartial] at a time: their XOR is the DKEK. A reshare deals
// partials instead of fresh secrets. [SplitPlain] and [ReconstructPlain] are a simpler way for people, with
// a type of its own.
//
// Guaranteed: a share that differs from its dealer's commitment is refused with a [*ShareError]
// that names its holder and says why. Secrets are in locked memory, cannot be printed or encoded,
// and are scaled in constant time.
//
// Not guaranteed: that a dealer dealt the right secret (a wrong one shows as a wrong [KCV]), who
// sent a [SealedShare] (its sender signs it), and that a release was approved (its caller checks).
// There is no I/O, clock, logger or context here.
//
//	dealt, err := dkek.Deal(plan, self, nil)
//	defer dealt.Wipe()
//	sealed, err := dealt.SealFor(holder, holdersKey, transcript)
//
// Compatibility: later versions keep what testdata/api.txt lists of this package, which is
// what programs reach through the API of a node. The rest is for the parts of a node, and may
// change.
package dkek

import (
	"encoding/hex"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// Secret is a secret in locked memory that can be wiped, and cannot be printed or encoded.
type Secret = secret.Bytes

// Size is the length of a DKEK, of a partial and of a dealer's secret in bytes.
const Size = 32

// ClusterID names a cluster: 16 random bytes, shown as 32 hexadecimal digits.
type ClusterID [16]byte

// NodeID names a node for ever: 16 random bytes, shown as 32 hexadecimal digits.
type NodeID [16]byte

// Fingerprint is the SHA-256 of a public key's DER SubjectPublicKeyInfo, shown
// as 64 hexadecimal digits.
type Fingerprint [32]byte

// Hash is a SHA-256.
type Hash [32]byte

// KCV is the DKEK's key check value: the first 8 bytes of SHA-256(DKEK), shown
// as 16 hexadecimal digits in upper case, as sc-hsm-tool does.
type KCV [8]byte

func (id ClusterID) String() string  { return hex.EncodeToString(id[:]) }
func (id NodeID) String() string     { return hex.EncodeToString(id[:]) }
func (f Fingerprint) String() string { return hex.EncodeToString(f[:]) }
func (h Hash) String() string        { return hex.EncodeToString(h[:]) }
func (k KCV) String() string         { return fmt.Sprintf("%X", k[:]) }

// zeroDKEKCheckValue is the check value of a DKEK of zeros.
var zeroDKEKCheckValue = KCV{0x66, 0x68, 0x7A, 0xAD, 0xF8, 0x62, 0xBD, 0x77}

// OfZeros reports whether this is the check value of a DKEK of zeros. Shares that cancel each
// other out give that DKEK, which everybody has.
func (k KCV) OfZeros() bool { return k == zeroDKEKCheckValue }

// ParseKCV reads a check value, 16 hexadecimal digits in either case. It refuses the two that no
// DKEK may have: zero, which in a Plan means that the check value is not known, and that of a DKEK
// of zeros.
func ParseKCV(text string) (KCV, error) {
	var k KCV
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(k) {
		return KCV{}, fmt.Errorf("dkek: %.40q is no check value: %d hexadecimal digits", text, 2*len(k))
	}
	copy(k[:], raw)
	if k == (KCV{}) || k.OfZeros() {
		return KCV{}, fmt.Errorf("dkek: no DKEK may have the check value %v: take the one that the cards show", k)
	}
	return k, nil
}

// Origin says how a sharing's DKEK was made. Every reshare inherits it; a reshare from share files
// changes it to [Origin.Typed].
type Origin string

const (
	Dealt    Origin = "dealt"    // by all holders, known to none
	Imported Origin = "imported" // from share files that were typed in
	Single   Origin = "single"   // the threshold was 1 at some time: one host has known the DKEK
)

// Holder is a node with the fingerprint of the key that it signs with.
type Holder struct {
	Node        NodeID      `cbor:"1,keyasint"`
	Fingerprint Fingerprint `cbor:"2,keyasint"`
}

// Plan is agreed before a DKEK is dealt.
type Plan struct {
	Cluster   ClusterID `cbor:"1,keyasint"`
	Epoch     uint64    `cbor:"2,keyasint"` // from 1; never used again
	Attempt   uint64    `cbor:"3,keyasint"` // from 1 within an epoch; never used again
	Threshold int       `cbor:"4,keyasint"` // t, 1 to len(Holders)
	Origin    Origin    `cbor:"5,keyasint"`
	Holders   []Holder  `cbor:"6,keyasint"` // ascending by node, 1 to MaxHolders
	// Dealers are all holders at create, and t holders of the previous sharing at a reshare. If
	// shares are typed in, they are the nodes at which that is done. Ascending by node.
	Dealers []Holder `cbor:"7,keyasint"`
	// Previous is the hash of the sharing whose partials are dealt; zero where a
	// DKEK is dealt for the first time.
	Previous Hash `cbor:"8,keyasint"`
	// KCV is the check value that the result must have; zero at create, where it is not known yet.
	KCV KCV `cbor:"9,keyasint"`
	// Former names the DKEK that this one has replaced; nil for a cluster's first DKEK. Every reshare copies it.
	Former *Former `cbor:"10,keyasint,omitempty"`
}

// Former names the last sharing of a DKEK that was replaced.
type Former struct {
	Epoch   uint64 `cbor:"1,keyasint"`
	Attempt uint64 `cbor:"2,keyasint"`
	Hash    Hash   `cbor:"3,keyasint"`
	KCV     KCV    `cbor:"4,keyasint"`
	// Retired says that its shares are not kept any more.
	Retired bool `cbor:"5,keyasint,omitempty"`
}

// Dealing is the public half of what one dealer dealt. X and Commitments have
// one entry for each of the plan's holders, in their order.
type Dealing struct {
	Dealer      NodeID `cbor:"1,keyasint"`
	X           []byte `cbor:"2,keyasint"`
	Commitments []Hash `cbor:"3,keyasint"`
}

// Sharing is the public half of a split of the DKEK: everything that a holder
// or a requester needs to check a share, and nothing that helps to guess one.
type Sharing struct {
	Plan     Plan      `cbor:"1,keyasint"`
	Dealings []Dealing `cbor:"2,keyasint"` // in the order of Plan.Dealers
}
