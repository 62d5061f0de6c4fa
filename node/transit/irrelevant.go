package transit

// An invalid or unsupported field value normally fails its request. This file defines the conditions under which such
// a value cannot affect the result, and is ignored with a warning instead.
//
// For example, an invalid RSA padding is harmless in a batch item for an ECDSA key. The declaration of each
// field in a [fieldTable] selects the condition that applies to it.

import (
	"crypto/rsa"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// occurrence identifies a field at the top level of a request, or in one item of a batch.
type occurrence struct {
	request *request
	name    string
	raw     map[string]any // all fields of that request or item
	inItem  bool           // atTopLevel or inBatchItem
}

// These constants specify whether fields belong to the request itself or to an element of its list batch_input.
const atTopLevel, inBatchItem = false, true

// A condition reports whether an occurrence of a field is irrelevant to the result.
type condition func(occurrence) bool

// anywhere is always true: a bad value of the field never fails the request.
func anywhere(occurrence) bool { return true }

// besideBatch is true for a top-level field of a request that has a batch. It is the condition for payloads, such as
// a plaintext, which each item of a batch normally supplies itself.
func besideBatch(o occurrence) bool { return !o.inItem && o.raw["batch_input"] != nil }

// bytesInPath is true if the path specifies the number of random bytes, which overrides the field.
func bytesInPath(o occurrence) bool { return o.request.pathValue("{bytes}") != "" }

// forOwner is true if the caller is the agent's owner, who uses the permanent token or the socket.
func forOwner(o occurrence) bool { return o.request.caller.isOwner() }

// forKeys returns a condition that is true if the request's key belongs to one of the families. It is false if the
// lookup fails, for example because the client is not permitted to read the key.
func forKeys(families ...string) condition {
	return func(o occurrence) bool {
		key, err := o.request.keyFor(0) // the newest version
		return err == nil && slices.Contains(families, keytype.ByName(key.Type).Family)
	}
}

// inItems restricts a condition to the fields of batch items.
func inItems(c condition) condition {
	return func(o occurrence) bool { return o.inItem && c(o) }
}

// hashIsRedundant is the condition for the fields that name a hash algorithm: hash_algorithm and algorithm.
func hashIsRedundant(o occurrence) bool {
	if !o.inItem {
		// An algorithm in the path takes precedence over both fields, and hash_algorithm over algorithm.
		preferred, _ := scalarText(o.raw["hash_algorithm"])
		return o.request.pathValue("{hash}") != "" || preferred != ""
	}
	value := o.raw[o.name]
	if value == "" || value == o.request.hashName("hash_algorithm", "algorithm") {
		return true // the item does not contradict the batch's algorithm
	}
	signsWithoutHash := forKeys(keytype.Ed25519, keytype.MLDSA)
	return signsWithoutHash(o)
}

// withoutPadding is true for keys whose signatures have no padding and no salt.
var withoutPadding = forKeys(keytype.EC, keytype.Ed25519, keytype.MLDSA)

// saltIsDefault is true if the requested salt length is automatic or the size of the hash, which every RSA-PSS
// signature uses anyway, or if the key uses no salt.
func saltIsDefault(o occurrence) bool {
	salt, _ := asSalt(o.raw[o.name])
	params, _ := o.request.scheme() // sign has already validated the signature parameters
	equalsHashSize := salt == rsa.PSSSaltLengthEqualsHash || (params.hash != 0 && salt == params.hash.Size())
	return salt == rsa.PSSSaltLengthAuto || equalsHashSize || withoutPadding(o)
}

// warnIfIrrelevant reports whether an occurrence of f can be ignored instead of being refused with the given reason.
// If so, it adds a warning to the response.
func (f field) warnIfIrrelevant(o occurrence, reason error) bool {
	if f.irrelevant == nil || !f.irrelevant(o) {
		return false
	}
	o.request.warn("Endpoint ignored a value that this request does not need: %v", reason)
	return true
}

// decode is like [fieldTable.decode], but drops invalid values that are irrelevant, with a warning. inItem specifies
// whether raw is an element of batch_input.
func (q *request) decode(t fieldTable, raw map[string]any, inItem bool) (fields, []string, error) {
	decoded, unknown, err := t.decode(raw)
	if err == nil {
		return decoded, unknown, nil
	}

	// Decoding stops at the first error, so decode each field separately to find those that can be dropped.
	relevant := maps.Clone(raw)
	for _, name := range slices.Sorted(maps.Keys(raw)) {
		_, _, err := t.decode(map[string]any{name: raw[name]})
		if err == nil {
			continue
		}
		ignored := t[name].warnIfIrrelevant(occurrence{q, name, raw, inItem}, err)
		if ignored {
			delete(relevant, name)
		}
	}
	decoded, unknown, err = t.decode(relevant)
	// Record the drop, so that a payload that now appears absent is not inherited. See [request.inherits].
	decoded.someIgnored = true
	return decoded, unknown, err
}
