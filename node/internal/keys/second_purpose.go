package keys

import (
	"fmt"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// impliedVerb returns the other verb of which op achieves a part because key serves two purposes, and what op makes
// possible. It returns 0 if there is no such verb. op must have been normalised.
func (op *Operation) impliedVerb(key *fsm.Key) (verb fsm.Verbs, effect string) {
	switch key.Type.Family() {
	case hsm.FamilyAES:
		// CMAC and GCM use the same block cipher, so three MACs confirm a guess of any block of a plaintext.
		if op.Verb == fsm.MAC && key.Usage&(fsm.Encrypt|fsm.Decrypt) != 0 {
			return fsm.Decrypt, "its MACs can confirm guesses of the data that it encrypts"
		}
	case hsm.FamilyRSA:
		// Bleichenbacher's attack turns the check of the padding into a signature. OAEP is not affected.
		if op.Verb == fsm.Decrypt && op.Scheme == hsm.PKCS1v15 && key.Usage&fsm.Sign != 0 {
			return fsm.Sign, "its PKCS #1 v1.5 decryptions can be used to forge signatures"
		}
		// Without a hash, the caller chooses most of the signed number, and two signatures yield a decryption.
		if op.Verb == fsm.Sign && op.Hash == 0 && key.Usage&fsm.Decrypt != 0 {
			return fsm.Decrypt, "its signatures of unhashed data can be combined into a decryption"
		}
	}
	return 0, ""
}

// checkSecondPurpose refuses op if it would let a client achieve part of a verb that the client was not granted.
// Operators and members have all verbs. The caller must already have been authorised for op.Verb in view.
func checkSecondPurpose(view *fsm.View, caller local.Caller, key *fsm.Key, op *Operation) error {
	implied, effect := op.impliedVerb(key)
	if implied == 0 || caller.Kind != local.CallerClient {
		return nil
	}
	if client, ok := view.Client(caller.Fingerprint); ok && client.Verbs&implied != 0 {
		return nil
	}
	return cause.VerbImplied.Wrap(&fsm.Error{
		Code: fsm.NotAllowed,
		Message: fmt.Sprintf("client %s also needs the permission to %s for this operation with key %s, because %s",
			caller.Name, implied, key.Name, effect),
	}, singlePurposeUsage[op.Verb], caller.Name, implied)
}

// singlePurposeUsage maps a verb to the usage of a key with which that verb implies no other.
var singlePurposeUsage = map[fsm.Verbs]string{fsm.MAC: "mac", fsm.Decrypt: "encrypt,decrypt", fsm.Sign: "sign,verify"}
