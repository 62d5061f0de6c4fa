package fsm

import (
	"crypto/sha256"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// A recipient is a node to which a ceremony sends secrets, such as shares. Each recipient generates an
// HPKE (RFC 9180) key pair for the ceremony, and announces the public key in a signed statement. The
// statements are part of the [CeremonyRequest], so a sender can verify to whom it encrypts.

// NoDevice is the DeviceKind and DeviceSerial in the [RecipientStatement] of a node that receives a
// new share, but has no device in which to prove the sharing.
const NoDevice = "none"

// A RecipientStatement announces the public key to which secrets for a node are encrypted in one
// ceremony. The node signs it under [DomainRecipient].
type RecipientStatement struct {
	Cluster     dkek.ClusterID `cbor:"1,keyasint"`
	Incarnation uint64         `cbor:"2,keyasint"`
	Ceremony    CeremonyID     `cbor:"3,keyasint"`

	// Epoch and Attempt identify the sharing that the ceremony deals or, if it deals none, the existing
	// sharing whose shares it uses.
	Epoch   uint64 `cbor:"4,keyasint"`
	Attempt uint64 `cbor:"5,keyasint"`

	// Node holds the recipient's node ID (Node.Node) and the fingerprint of Public.
	Node dkek.Holder `cbor:"6,keyasint"`
	// Public is the node key that signs the statement, as a DER SubjectPublicKeyInfo.
	Public []byte `cbor:"7,keyasint"`

	// DeviceKind and DeviceSerial identify the device that the node will use, or are [NoDevice].
	// The serial is a placeholder if there is no persistent device, as when keys are rewrapped after a rekey.
	DeviceKind   string `cbor:"8,keyasint,omitempty"`
	DeviceSerial string `cbor:"9,keyasint,omitempty"`
	// Certificate is the certificate of that device, if it has one.
	Certificate []byte `cbor:"10,keyasint,omitempty"`

	// Key is the HPKE encryption key, which the node generates for this ceremony and attempt.
	Key dkek.PublicKey `cbor:"11,keyasint"`
}

// KeyHash returns the SHA-256 of the HPKE key, by which a [Release] refers to that key.
func (r *RecipientStatement) KeyHash() dkek.Hash { return sha256.Sum256(r.Key.Bytes) }

// Recipient returns the statement of the given recipient. It verifies that the statement was made
// for this ceremony, and signed with the key whose fingerprint it contains. The caller must still
// check, against its own records, that this fingerprint belongs to the node.
func (r *CeremonyRequest) Recipient(node dkek.NodeID) (*RecipientStatement, error) {
	for _, signed := range r.Recipients {
		stmt, err := r.verifyRecipient(signed)
		if err != nil {
			return nil, err
		}
		if stmt.Node.Node == node {
			return stmt, nil
		}
	}
	return nil, refuse(NotFound, "node %v is not a recipient of shares in ceremony %v", node, r.Ceremony)
}

// verifyRecipient decodes an element of r.Recipients, and checks that it is correctly self-signed,
// well formed and made for this ceremony.
func (r *CeremonyRequest) verifyRecipient(signed Signed) (*RecipientStatement, *Error) {
	// The key that verifies the signature is inside the statement, so it is decoded first.
	var stmt RecipientStatement
	if err := signed.decodeUnverified(&stmt); err != nil {
		return nil, err
	}
	if err := signed.verifyAndDecode(DomainRecipient, stmt.Public, &stmt); err != nil {
		return nil, err
	}

	epoch, attempt := r.epochAndAttempt()
	sameCeremony := stmt.Cluster == r.Cluster && stmt.Incarnation == r.Incarnation && stmt.Ceremony == r.Ceremony
	sameSharing := stmt.Epoch == epoch && stmt.Attempt == attempt
	switch {
	case stmt.Node.Fingerprint != FingerprintOf(stmt.Public):
		return nil, refuse(NotAllowed,
			"malformed ceremony request: the key of recipient %v does not match its fingerprint", stmt.Node.Node)
	case !sameCeremony || !sameSharing:
		return nil, refuse(NotAllowed,
			"malformed ceremony request: the entry of recipient %v was signed for another cluster, ceremony or attempt",
			stmt.Node.Node)
	case stmt.Key.Suite.Validate() != nil || len(stmt.Key.Bytes) != hpkeKeySize(stmt.Key.Suite):
		return nil, refuse(BadRequest,
			"malformed ceremony request: recipient %v has an invalid or unsupported HPKE key",
			stmt.Node.Node)
	case len(stmt.Certificate) > MaxDeviceCertBytes:
		return nil, refuse(BadRequest,
			"malformed ceremony request: the device certificate of recipient %v exceeds %d bytes",
			stmt.Node.Node, MaxDeviceCertBytes)
	}
	for _, text := range []string{stmt.DeviceKind, stmt.DeviceSerial} {
		if err := validateText("device", text, MaxShortTextLen); err != nil {
			return nil, err
		}
	}
	return &stmt, nil
}

// hpkeKeySize returns the size in bytes of a public key of the suite, or -1 if the suite is unknown.
func hpkeKeySize(suite dkek.Suite) int {
	switch suite {
	case dkek.HybridSuite():
		return 1216 // 1184 for ML-KEM-768 and 32 for X25519
	case dkek.X25519Suite():
		return 32
	case dkek.P256Suite():
		return 65 // an uncompressed point
	}
	return -1
}

// verifyRecipients verifies and returns the statements of all recipients. They must be in strictly
// ascending order of node ID, and have distinct HPKE keys.
func (r *CeremonyRequest) verifyRecipients() ([]*RecipientStatement, *Error) {
	if len(r.Recipients) > MaxRecipients {
		return nil, refuse(BadRequest, "the ceremony request has %d recipients, but the limit is %d",
			len(r.Recipients), MaxRecipients)
	}
	verified := make([]*RecipientStatement, 0, len(r.Recipients))
	seenKeys := make(map[dkek.Hash]bool)
	for i, signed := range r.Recipients {
		stmt, err := r.verifyRecipient(signed)
		if err != nil {
			return nil, err
		}
		if i > 0 && compareNodeIDs(verified[i-1].Node.Node, stmt.Node.Node) >= 0 {
			return nil, refuse(BadRequest,
				"malformed ceremony request: recipients must be distinct and sorted by node ID")
		}
		if seenKeys[stmt.KeyHash()] {
			return nil, refuse(BadRequest, "malformed ceremony request: two recipients have the same key")
		}
		seenKeys[stmt.KeyHash()] = true
		verified = append(verified, stmt)
	}
	return verified, nil
}

// This file checks the requests for provisions and drills. Both send the shares of an existing sharing, the
// request's Source, to a single recipient.

// prepareProvisionOrDrill checks a request that sends shares to a single recipient, and sets
// c.Holders to the holders of its source. A key import calls it too if its recipient needs shares.
func (t *txn) prepareProvisionOrDrill(req *CeremonyRequest, c *Ceremony) *Error {
	source, ok := t.Sharing(req.Source.Epoch, req.Source.Attempt)
	if !ok || !source.matchesSourceRef(req.Source) {
		return refuse(Conflict,
			"the ceremony request refers to a set of DKEK shares that this cluster does not have: request it again")
	}
	if !t.mayReceiveSharesOf(source, req) {
		return refuse(Conflict,
			"this ceremony cannot use DKEK share set %d.%d (status: %s): request it again with the current shares",
			req.Source.Epoch, req.Source.Attempt, source.Status)
	}
	// Parsing the request has ensured that there is exactly one recipient.
	for _, other := range t.listOpenCeremonies() {
		if other.Kind == req.Kind && slices.Contains(other.Recipients, c.Recipients[0]) {
			return ceremonyInProgressError(other, "this node is already due to receive DKEK shares")
		}
	}

	for _, holder := range source.Plan.Holders {
		c.Holders = append(c.Holders, holder.Node)
	}
	if req.Successor != nil {
		return t.checkSuccessor(req.Successor, source)
	}
	return nil
}

// matchesSourceRef reports whether ref identifies s. The check value of a staged sharing is not
// compared, because it may be unknown until the first device reports it.
func (s *SharingRow) matchesSourceRef(ref SharingRef) bool {
	return s.Ref() == ref || (s.Status == SharingStaged && s.Hash == ref.Hash)
}

// mayReceiveSharesOf reports whether the single recipient of req may receive shares of source.
func (t *txn) mayReceiveSharesOf(source *SharingRow, req *CeremonyRequest) bool {
	switch source.Status {
	case SharingProven:
		return true
	case SharingStaged:
		// The sharing is not current yet, but a drill can prove it.
		return req.Kind == CeremonyDrill
	case SharingFormer:
		// After a rekey, a device may need the former DKEK until the keys have been rewrapped.
		return t.RewrapDue() && req.Kind == CeremonyProvision && req.Successor == nil
	}
	return false
}
