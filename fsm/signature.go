package fsm

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Other nodes cannot tell whether the member that proposes a command, or the leader, is honest.
// Statements on which the safety of the shares depends are therefore signed by their author, and
// are stored and forwarded in exactly the bytes that were signed. This file creates and verifies
// those signatures.
//
// Each exported function here that verifies or decodes has an unexported counterpart for use in
// commands, which returns *Error. The exported function converts a nil *Error to a nil error.

// A Domain names the purpose of a signature. It is part of the signed bytes, so a signature that
// was made for one purpose is not valid for another. For example, an operator's denial of a
// ceremony request cannot be presented as an approval.
type Domain string

// The domains, each with what is signed and by whom. The signatures of the last six are not stored
// in the log.
const (
	DomainRecipient Domain = "recipient" // a [RecipientStatement], by the node that is to receive shares
	DomainOpen      Domain = "open"      // a [CeremonyRequest], by the node that opens the ceremony
	DomainApproval  Domain = "approval"  // a CeremonyRequest, by an operator or approver who approves it
	DomainDeny      Domain = "deny"      // a CeremonyRequest, by an operator or approver who denies it
	DomainDealing   Domain = "dealing"   // a [DealingStatement], by the dealer
	DomainAck       Domain = "ack"       // an [AckStatement], by the holder of the new share
	DomainReport    Domain = "report"    // a [ReportStatement], by the node that combined the shares
	DomainClose     Domain = "close"     // a [CloseStatement], by the member that closes the ceremony
	DomainJoin      Domain = "join"      // a [JoinStatement], by the joining node
	DomainRotate    Domain = "rotate"    // a [RotateStatement], with both the old and the new node key
	DomainFile      Domain = "file"      // a [FileStatement], by the node that wrote the file
	DomainRecover   Domain = "recover"   // a [RecoverStatement], by an operator or a key's approver
	DomainDevice    Domain = "device"    // a [DeviceStatement], by an operator
	DomainRestore   Domain = "restore"   // a [RestoreStatement], by an operator
	DomainBackup    Domain = "backup"    // a [BackupStatement], by the node that wrote the backup
	DomainRelease   Domain = "release"   // the ciphertext in which shares are released, by their holder
	DomainAddress   Domain = "address"   // a member's address, by that member
	DomainSession   Domain = "session"   // the session of a login, by the node that verified the login
)

// signingInput returns the bytes that are actually signed for a message: a fixed prefix, the
// domain, a zero byte and the message.
func signingInput(domain Domain, message []byte) []byte {
	input := make([]byte, 0, 32+len(message)) // 32 bytes suffice for what precedes the message
	input = append(input, "keycustodian v1 "...)
	input = append(input, domain...)
	input = append(input, 0)
	return append(input, message...)
}

// SignMessage signs message for the given domain. The signer must have an Ed25519 or an ECDSA P-256
// key. An ECDSA signature is made over SHA-256, and is encoded in ASN.1 DER.
//
// If signer implements [crypto.MessageSigner], it receives the complete input instead of a digest.
func SignMessage(signer crypto.Signer, domain Domain, message []byte) ([]byte, error) {
	input := signingInput(domain, message)
	var options crypto.SignerOpts = crypto.Hash(0)
	switch signer.Public().(type) {
	case ed25519.PublicKey:
		// Ed25519 signs the input itself, which crypto.Hash(0) selects.
	case *ecdsa.PublicKey:
		options = crypto.SHA256
	default:
		return nil, fmt.Errorf("fsm: sign %s: unsupported key type %T: must be Ed25519 or ECDSA P-256",
			domain, signer.Public())
	}
	signature, err := crypto.SignMessage(signer, rand.Reader, input, options)
	if err != nil {
		return nil, fmt.Errorf("fsm: sign %s: %w", domain, err)
	}
	return signature, nil
}

// VerifyMessage verifies a signature of message for the given domain. publicKey is an Ed25519 or
// ECDSA P-256 key, as a DER SubjectPublicKeyInfo. In the domains in which operators and approvers
// sign, VerifyMessage also accepts the signatures of [SignPrehashed].
//
// The error is an [*Error]. Its code is [BadRequest] if the key is malformed or unsupported or the
// signature is too long, and [NotAllowed] if the signature is invalid.
func VerifyMessage(publicKey []byte, domain Domain, message, signature []byte) error {
	if err := verifyMessage(publicKey, domain, message, signature); err != nil {
		return err
	}
	return nil
}

func verifyMessage(publicKey []byte, domain Domain, message, signature []byte) *Error {
	key, err := parseIdentityKey(publicKey)
	if err != nil {
		return err
	}
	if len(signature) > MaxSignatureBytes {
		return refuse(BadRequest, "%s: signature longer than %d bytes", domain, MaxSignatureBytes)
	}

	input := signingInput(domain, message)
	valid := false
	switch key := key.(type) {
	case ed25519.PublicKey:
		if domain.isSignedByPeople() && isPrehashed(signature) {
			// A person's key may be on a smart card that can sign only short inputs. Such a
			// signature covers a hash of the message, and is marked by an extra first byte.
			input = prehashedSigningInput(domain, message)
			signature = signature[1:]
		}
		valid = ed25519.Verify(key, input, signature)
	case *ecdsa.PublicKey:
		digest := sha256.Sum256(input)
		valid = ecdsa.VerifyASN1(key, digest[:], signature)
	}
	if !valid {
		return refuse(NotAllowed, "%s: signature is not valid for key %v", domain, FingerprintOf(publicKey))
	}
	return nil
}

// FingerprintOf returns the fingerprint of a public key, which is the SHA-256 hash of its DER
// SubjectPublicKeyInfo.
func FingerprintOf(publicKey []byte) dkek.Fingerprint { return sha256.Sum256(publicKey) }

// Signed is an encoded statement together with its signature. It does not record the domain or the
// signer, which the verifier must know from the context.
type Signed struct {
	Statement []byte `cbor:"1,keyasint"` // the signed message, in core deterministic CBOR
	Signature []byte `cbor:"2,keyasint"`
}

// SignStatement encodes a statement, such as a [*JoinStatement], and signs it with [SignMessage].
func SignStatement(signer crypto.Signer, domain Domain, statement any) (Signed, error) {
	encoded, err := marshalCanonical(statement)
	if err != nil {
		return Signed{}, fmt.Errorf("fsm: sign %s: %w", domain, err)
	}
	signature, err := SignMessage(signer, domain, encoded)
	return Signed{Statement: encoded, Signature: signature}, err
}

// VerifyAndDecode verifies the signature as [VerifyMessage] does, and then decodes the statement
// into dst, which must be a pointer.
func (s Signed) VerifyAndDecode(domain Domain, publicKey []byte, dst any) error {
	if err := s.verifyAndDecode(domain, publicKey, dst); err != nil {
		return err
	}
	return nil
}

// DecodeUnverified decodes the statement into dst without verifying the signature. A caller may use
// it, for example, to find out who the signer claims to be, and thus which key to verify with.
func (s Signed) DecodeUnverified(dst any) error {
	if err := s.decodeUnverified(dst); err != nil {
		return err
	}
	return nil
}

func (s Signed) decodeUnverified(dst any) *Error {
	if err := unmarshalCanonical(s.Statement, dst); err != nil {
		// The refusal omits err, whose text can differ between versions of the CBOR library.
		return refuse(BadRequest, "a signed statement is malformed")
	}
	return nil
}

func (s Signed) verifyAndDecode(domain Domain, publicKey []byte, dst any) *Error {
	if err := verifyMessage(publicKey, domain, s.Statement, s.Signature); err != nil {
		return err
	}
	return s.decodeUnverified(dst)
}

// Ed25519 signs a whole message, but a smart card that holds an operator's key may accept only a few
// hundred bytes. For such keys there is a second form of signature, the prehashed one, in which the
// key signs the SHA-256 of the message. It is an ordinary Ed25519 signature (not Ed25519ph) preceded
// by a tag byte. [VerifyMessage] accepts both forms for the statements that people sign.

// prehashedSince is the first command version in which commands can contain prehashed signatures. The
// exception is [Recover], which can contain them at any version.
const prehashedSince = 11

// prehashedTag is the first byte of a prehashed signature. The form is unambiguous, because a plain
// Ed25519 signature is one byte shorter, and an ECDSA signature begins with 0x30.
const prehashedTag = 2

// SignPrehashed is like [SignMessage], but creates a prehashed signature. The input to the signer is
// at most 57 bytes long, whatever the length of message.
//
// The signer must have an Ed25519 key, and domain must be one under which operators or approvers sign.
func SignPrehashed(signer crypto.Signer, domain Domain, message []byte) ([]byte, error) {
	if _, ok := signer.Public().(ed25519.PublicKey); !ok || !domain.isSignedByPeople() {
		return nil, fmt.Errorf(
			"fsm: sign %s: a prehashed signature requires the Ed25519 key of an operator or approver", domain)
	}
	// crypto.Hash(0) selects plain Ed25519.
	signature, err := crypto.SignMessage(signer, rand.Reader, prehashedSigningInput(domain, message), crypto.Hash(0))
	if err != nil {
		return nil, fmt.Errorf("fsm: sign %s: %w", domain, err)
	}
	return append([]byte{prehashedTag}, signature...), nil
}

// isSignedByPeople reports whether the statements of the domain are signed by operators or approvers,
// as opposed to nodes.
func (d Domain) isSignedByPeople() bool {
	switch d {
	case DomainApproval, DomainDeny, DomainRecover, DomainRestore, DomainDevice:
		return true
	}
	return false
}

// prehashedSigningInput returns the bytes that the key signs for a prehashed signature. Their prefix
// has "v2" where that of [signingInput] has "v1", so a signature of one form cannot be passed off as
// a signature of the other.
func prehashedSigningInput(domain Domain, message []byte) []byte {
	digest := sha256.Sum256(message)
	return append([]byte("keycustodian v2 "+domain+"\x00"), digest[:]...)
}

// TakesPrehashed reports whether the cluster's command version accepts approvals that [SignPrehashed] has created.
func (v *View) TakesPrehashed() bool { return v.clusterVersion() >= prehashedSince }

func isPrehashed(signature []byte) bool {
	return len(signature) == 1+ed25519.SignatureSize && signature[0] == prehashedTag
}

// supportedSignature returns the signature of an approval in a command, or nil if the signature is
// prehashed and the cluster's command version is below [prehashedSince].
//
// Such a cluster may have members with older builds, which refuse a prehashed signature as invalid. All
// members must reach the same state, so this build has to refuse it too. The caller goes on to verify
// the nil signature, which fails with the same error as in those builds.
func (t *txn) supportedSignature(approval Approval) []byte {
	if !t.TakesPrehashed() && isPrehashed(approval.Signature) {
		return nil
	}
	return approval.Signature
}

// stripUnsupportedSignatures returns a copy of approvals in which each signature is replaced by the
// result of [txn.supportedSignature].
func (t *txn) stripUnsupportedSignatures(approvals []Approval) []Approval {
	approvals = slices.Clone(approvals)
	for i, approval := range approvals {
		approvals[i].Signature = t.supportedSignature(approval)
	}
	return approvals
}
