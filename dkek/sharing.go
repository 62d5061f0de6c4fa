// Package dkek implements threshold sharing of the DKEK (device key encryption key), the 32-byte key
// that encrypts a cluster's keys outside its devices. It lets a cluster generate the DKEK, and load it
// into a card, without any node assembling the whole key. It is for the internals of a node, and for
// programs that inspect the sharings and IDs that a node returns. The part of its API that the module's
// testdata/api.txt lists is stable, and the rest may change.
//
// To generate and reconstruct a DKEK without a cluster, use package hsm/standalone.
//
// # Creating shares
//
// The nodes first agree on a dealing [Plan], which lists the dealers, the holders and the threshold t.
// The DKEK is the XOR of one secret per dealer. Each dealer calls [Deal] to split its secret with
// Shamir's scheme, and encrypts one sub-share to each holder:
//
//	dealt, err := dkek.Deal(plan, self, nil)
//	defer dealt.Wipe()
//	sealed, err := dealt.SealFor(holder, holderKey, transcript)
//
// transcript is an opaque byte string that identifies the transfer and its ceremony. The holder needs the
// same bytes to decrypt.
//
// Each dealer also publishes a [Dealing], which contains a commitment (a salted hash) for each
// sub-share. [NewSharing] joins the dealings into a [Sharing]. Each holder decrypts its sub-shares
// with [OpenSubShare], assembles them with [NewShare], and stores the result with [Share.SealAtRest].
//
// # Using shares
//
// To load the DKEK into a device, t holders encrypt their shares to the device's node with
// [Share.SealRelease]. That node adds them to a [ReleaseCollector], converts them to partials, and
// imports the partials one at a time. The device XORs them, which yields the DKEK. For a device that
// cannot do so, the node has to assemble the DKEK with [CombinePartials]. In either case the node
// handles all t partials, so it must be trusted not to record them.
//
// In a reshare, t holders deal their partials instead of random secrets, which produces new shares of
// the same DKEK. [SplitPlain] and [ReconstructPlain] are a separate, simpler scheme for sharing a DKEK
// among people.
//
// # Guarantees
//
// A share that does not match its dealer's commitment is rejected with a [*ShareError], which names
// the holder and the reason. Secrets are stored in locked memory where the system allows, and cannot
// be printed or encoded. Arithmetic on them takes constant time.
//
// The package performs no I/O, and uses no clock, logger or context. The caller must check that:
//
//   - the dealers dealt the right secrets, by comparing the resulting [KCV];
//   - a [SealedShare] comes from the right node, by verifying the sender's signature;
//   - a release has been approved.
//
// Compatibility: the stable names are those that programs can reach through the API of a node.
package dkek

import (
	"encoding/hex"
	"fmt"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// A Secret is a byte string that can be wiped, and cannot be printed or encoded. It is stored in
// locked memory where the system allows. It is the same type as hsm.Secret.
type Secret = secret.Bytes

// Size is the length in bytes of a DKEK, of a partial and of a dealer's secret.
const Size = 32

// A ClusterID is the random identifier of a cluster.
type ClusterID [16]byte

// A NodeID is the random identifier of a node. It never changes, even if the node's key does.
type NodeID [16]byte

// A Fingerprint is a SHA-256 hash that identifies a key or a credential. For the key of a node or an
// operator, it is the hash of the DER-encoded SubjectPublicKeyInfo.
type Fingerprint [32]byte

// A Hash is a SHA-256 hash.
type Hash [32]byte

// A KCV is the key check value of a DKEK: the first 8 bytes of its SHA-256 hash. It identifies the
// DKEK without revealing it.
type KCV [8]byte

// String returns the ID in hexadecimal.
func (id ClusterID) String() string { return hex.EncodeToString(id[:]) }

// String returns the ID in hexadecimal.
func (id NodeID) String() string { return hex.EncodeToString(id[:]) }

// String returns the fingerprint in hexadecimal.
func (f Fingerprint) String() string { return hex.EncodeToString(f[:]) }

// String returns the hash in hexadecimal.
func (h Hash) String() string { return hex.EncodeToString(h[:]) }

// String returns the check value in upper-case hexadecimal, as OpenSC's sc-hsm-tool prints it.
func (k KCV) String() string { return fmt.Sprintf("%X", k[:]) }

// zeroDKEKCheckValue is the check value of a DKEK that consists of 32 zero bytes.
var zeroDKEKCheckValue = KCV{0x66, 0x68, 0x7A, 0xAD, 0xF8, 0x62, 0xBD, 0x77}

// OfZeros reports whether k is the check value of the all-zero DKEK. That DKEK results when shares
// cancel each other out. It must not be used, because anyone can guess it.
func (k KCV) OfZeros() bool { return k == zeroDKEKCheckValue }

// ParseKCV parses a check value of 16 hexadecimal digits, in upper or lower case. It rejects the zero
// value, which in a [Plan] means "not known yet", and the check value of the all-zero DKEK.
func ParseKCV(text string) (KCV, error) {
	var k KCV
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(k) {
		return KCV{}, fmt.Errorf("dkek: invalid key check value %.40q: must be %d hexadecimal digits", text, 2*len(k))
	}
	copy(k[:], raw)
	if k == (KCV{}) || k.OfZeros() {
		return KCV{}, fmt.Errorf(
			"dkek: %v is not the key check value of a usable DKEK: specify the value that the cards report", k)
	}
	return k, nil
}

// An Origin records how a DKEK came to be shared, and therefore who may have known it.
//
// A reshare normally inherits the origin. If its threshold is 1, the origin becomes [Single], and stays
// so for the life of the DKEK. Any other origin becomes [Imported] if the reshare is dealt from share
// files that people keep outside the cluster, instead of from the nodes' shares.
type Origin string

// The origins of a DKEK.
const (
	Dealt    Origin = "dealt"    // generated jointly by all holders, without revealing it to any of them
	Imported Origin = "imported" // entered from share files that people keep outside the cluster
	Single   Origin = "single"   // shared with a threshold of 1 at some time, so one share has sufficed
)

// A Holder identifies a participant in a [Plan], either a holder or a dealer. In an escrow the holders
// are people, for whom [Person.Holder] derives both fields.
type Holder struct {
	Node        NodeID      `cbor:"1,keyasint"`
	Fingerprint Fingerprint `cbor:"2,keyasint"` // of the key with which the node signs
}

// A Plan is a dealing plan: the parameters of a sharing, on which the nodes agree before dealing.
type Plan struct {
	Cluster ClusterID `cbor:"1,keyasint"`

	// Epoch and Attempt number the sharing. Each reshare or rekey has a higher epoch than the sharing
	// that it replaces, and Attempt counts the tries within an epoch. Both start at 1, and a cluster
	// must not use the same pair for two sharings among its nodes.
	Epoch   uint64 `cbor:"2,keyasint"`
	Attempt uint64 `cbor:"3,keyasint"`

	// Threshold is the number of shares needed to obtain the DKEK, from 1 to len(Holders).
	Threshold int `cbor:"4,keyasint"`

	Origin Origin `cbor:"5,keyasint"`

	// Holders lists the 1 to MaxHolders nodes (in an escrow, people) that receive a share, sorted by ID.
	Holders []Holder `cbor:"6,keyasint"`

	// Dealers lists the nodes that deal a secret, sorted by node ID. A new DKEK is dealt by all
	// holders, and a reshare or an escrow by a threshold of the existing holders. If the DKEK is entered
	// from external share files, the dealers are the nodes at which the files are entered.
	Dealers []Holder `cbor:"7,keyasint"`

	// Previous is the hash of the sharing that a reshare replaces, or from which an escrow is dealt.
	// It is zero for the first sharing of a DKEK, and therefore also in a rekey.
	Previous Hash `cbor:"8,keyasint"`

	// KCV is the check value that the DKEK must have. It is zero if the value is not known yet, as
	// when a new DKEK is generated.
	KCV KCV `cbor:"9,keyasint"`

	// Former identifies the DKEK that this DKEK replaced in a rekey. Each reshare carries it over from the
	// previous plan. It is nil for the first DKEK of a cluster, and nodes leave it nil in an escrow.
	Former *Former `cbor:"10,keyasint,omitempty"`
}

// Former identifies a DKEK that a rekey has replaced, and the last sharing of that DKEK. The holders
// retain their shares of that sharing for a time, because keys may still be wrapped under the DKEK.
type Former struct {
	Epoch   uint64 `cbor:"1,keyasint"` // of the last sharing
	Attempt uint64 `cbor:"2,keyasint"` // of the last sharing
	Hash    Hash   `cbor:"3,keyasint"` // of the last sharing
	KCV     KCV    `cbor:"4,keyasint"` // of the replaced DKEK

	// Retired reports whether the holders may erase their shares of the replaced DKEK.
	Retired bool `cbor:"5,keyasint,omitempty"`
}

// A Dealing is the public data about the sub-shares of one dealer. X and Commitments each have one
// entry per holder, in the order of [Plan.Holders].
type Dealing struct {
	Dealer      NodeID `cbor:"1,keyasint"`
	X           []byte `cbor:"2,keyasint"` // the x coordinate of each sub-share in Shamir's scheme
	Commitments []Hash `cbor:"3,keyasint"` // the salted hash of each sub-share
}

// A Sharing is the public description of one division of the DKEK into shares. It contains everything
// needed to verify a share, and nothing that helps to guess one.
type Sharing struct {
	Plan     Plan      `cbor:"1,keyasint"`
	Dealings []Dealing `cbor:"2,keyasint"` // in the order of Plan.Dealers
}
