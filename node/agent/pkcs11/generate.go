package pkcs11

// This file translates C_GenerateKeyPair into the creation of a key in the cluster. Programs identify
// a key by CKA_ID and CKA_LABEL, whereas the cluster requires a name. The name is derived from these
// attributes, whose values are stored in the key's cluster labels (the metadata in api.Key.Labels).

import (
	"bytes"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// The cluster limits the length of a key's name and of a label's value, in bytes.
const (
	maxKeyName = 128
	maxLabel   = 256
)

// newCreateRequest turns the templates of C_GenerateKeyPair into a request to the cluster.
func (c *Config) newCreateRequest(m mechanism, public, private template) (api.KeyCreateRequest, error) {
	var request api.KeyCreateRequest
	if err := checkTemplates(public, private); err != nil {
		return request, err
	}
	id, err := sharedAttribute(ckaID, public, private)
	if err != nil {
		return request, err
	}
	label, err := sharedAttribute(ckaLabel, public, private)
	if err != nil {
		return request, err
	}
	if request.Type, err = requestedKeyType(m, public); err != nil {
		return request, err
	}
	if request.Name, err = c.nameFor(id, label); err != nil {
		return request, err
	}
	request.Usage = requestedUsage(m.key, private)
	request.Labels = map[string]string{}
	if len(id) > 0 {
		request.Labels[storedCKAID] = hex.EncodeToString(id)
	}
	if len(label) > 0 {
		request.Labels[storedCKALabel] = string(label)
	}
	return request, nil
}

// checkTemplates refuses templates that the cluster cannot fulfil. A public key exists as
// long as its private key, whatever CKA_TOKEN its template has.
func checkTemplates(public, private template) error {
	switch {
	case !private.boolOr(ckaToken, false):
		return refuse(ckrTemplateInconsistent,
			"session keys are not supported, because the cluster stores every key: CKA_TOKEN must be true")
	case private.boolOr(ckaExtractable, false) || !private.boolOr(ckaSensitive, true):
		return refuse(ckrTemplateInconsistent,
			"private keys cannot leave the cluster: CKA_EXTRACTABLE must be false and CKA_SENSITIVE must be true")
	case private.boolOr(ckaAlwaysAuthenticate, false):
		return refuse(ckrTemplateInconsistent,
			"CKA_ALWAYS_AUTHENTICATE is not supported, because this token has no PIN: set the attribute to false")
	}
	return nil
}

// sharedAttribute returns the value of an attribute from either template, or nil if neither has it.
// It fails if the templates have different values.
func sharedAttribute(kind attributeType, public, private template) ([]byte, error) {
	publicValue, inPublic := public.value(kind)
	privateValue, inPrivate := private.value(kind)
	switch {
	case inPublic && inPrivate && !bytes.Equal(publicValue, privateValue):
		return nil, refuse(ckrTemplateInconsistent,
			"the public and private key templates must have the same value for attribute %#x", uint32(kind))
	case inPrivate:
		return privateValue, nil
	}
	return publicValue, nil
}

// requestedKeyType returns the cluster's name for the requested type of key, such as "rsa-2048".
func requestedKeyType(m mechanism, public template) (string, error) {
	if m.key == ckkRSA {
		exponent, given := public.value(ckaPublicExponent)
		if given && !bytes.Equal(bytes.TrimLeft(exponent, "\x00"), []byte{1, 0, 1}) {
			return "", refuse(ckrAttributeValueInvalid, "unsupported RSA public exponent 0x%x: must be 65537", exponent)
		}
		switch bits := public.numberOr(ckaModulusBits, 0); bits {
		case 0:
			return "", refuse(ckrTemplateIncomplete, "the public key template is missing CKA_MODULUS_BITS")
		case 2048, 3072, 4096:
			return fmt.Sprintf("rsa-%d", bits), nil
		default:
			return "", refuse(ckrAttributeValueInvalid,
				"unsupported RSA key size of %d bits: must be 2048, 3072 or 4096", bits)
		}
	}
	wanted, given := public.value(ckaECParams)
	if !given {
		return "", refuse(ckrTemplateIncomplete, "the public key template is missing CKA_EC_PARAMS")
	}
	if t := keytype.ByOID(wanted); t.Curve != nil && !t.Legacy {
		return t.Name, nil
	}
	curves := slices.DeleteFunc(keytype.Curves(), func(c elliptic.Curve) bool { return keytype.ByCurve(c).Legacy })
	return "", refuse(ckrCurveNotSupported, "unsupported curve %x: must be the named curve %s",
		wanted, keytype.CurveNames(curves, "or"))
}

// requestedUsage returns the operations that the template requests. An empty result selects the
// default usage of the key type.
//
// Programs such as XCA use one template for all key types, so operations that the type does not
// support are ignored. However, the default usage includes signing. If the template forbids signing
// and requests only an unsupported operation, that operation is returned so that the cluster rejects it.
func requestedUsage(kind keyType, private template) []api.Verb {
	decrypt, derive := private.boolOr(ckaDecrypt, false), private.boolOr(ckaDerive, false)
	// A template without CKA_SIGN neither forbids nor requests signing.
	maySign, requestsSign := private.boolOr(ckaSign, true), private.boolOr(ckaSign, false)
	// Only RSA keys decrypt, and only EC keys derive. Drop the unsupported operation if a supported one remains:
	// signing, or the other of the two if the template requests both.
	if maySign || (decrypt && derive) {
		decrypt, derive = decrypt && kind == ckkRSA, derive && kind == ckkEC
	}
	var verbs []api.Verb
	if requestsSign {
		verbs = append(verbs, api.VerbSign, api.VerbVerify)
	}
	if decrypt {
		verbs = append(verbs, api.VerbDecrypt, api.VerbEncrypt)
	}
	if derive {
		verbs = append(verbs, api.VerbDerive)
	}
	return verbs
}

// validateIDAndLabel validates the CKA_ID and CKA_LABEL that a program has chosen. Either may be empty.
func validateIDAndLabel(id, label []byte) error {
	name, version, err := custodian.ParseRef(string(id))
	if err == nil && version != 0 && custodian.IsLowerCaseKeyName(name) {
		return refuse(ckrAttributeValueInvalid,
			"CKA_ID %q could conflict with another key's ID: it must not have the form NAME@VERSION", id)
	}
	if !utf8.Valid(label) || len(label) > maxLabel || bytes.ContainsFunc(label, unicode.IsControl) {
		return refuse(ckrAttributeValueInvalid,
			"CKA_LABEL must be at most %d bytes of UTF-8 without control characters", maxLabel)
	}
	return nil
}

// isRandomName reports whether a name has the form that nameFor generates for a key without an ID or label.
var isRandomName = regexp.MustCompile(`unnamed-[a-z2-7]{26}$`).MatchString

// nameFor derives a key's name from its ID or, if the ID is empty, from its label. If both are
// empty, it generates a random name, because Java names a key only after generating it.
func (c *Config) nameFor(id, label []byte) (string, error) {
	if err := validateIDAndLabel(id, label); err != nil {
		return "", err
	}
	name := c.Prefix
	switch {
	case len(id) > 0:
		name += "id-" + hex.EncodeToString(id)
	case len(label) == 0:
		name += "unnamed-" + strings.ToLower(rand.Text()[:26])
	case custodian.IsLowerCaseKeyName(string(label)):
		name += string(label)
	default:
		sum := sha256.Sum256(label)
		name += "label-" + hex.EncodeToString(sum[:16])
	}
	if len(name) > maxKeyName {
		return "", refuse(ckrAttributeValueInvalid,
			"CKA_ID or CKA_LABEL is too long to form a key name with the prefix %q: choose a shorter one", c.Prefix)
	}
	return name, nil
}

// createReturnValues maps the cluster's error codes to PKCS #11 return values for key generation. Its entries
// override those of defaultReturnValues.
var createReturnValues = map[api.Code]returnValue{
	api.CodeForbidden:       ckrTokenWriteProtected,
	api.CodeUnauthenticated: ckrTokenWriteProtected,
	api.CodeNotAllowed:      ckrTokenWriteProtected,
	api.CodeExists:          ckrAttributeValueInvalid,
	api.CodeBadRequest:      ckrAttributeValueInvalid,
	api.CodeNotFound:        ckrDeviceError,
}

// createKey creates a key in the cluster, adding a numeric suffix to its name if the name has been
// used before. If a previous attempt with an unknown outcome did create a matching key, createKey
// returns that key.
//
// To prevent duplicate IDs, the name is chosen before the ID is checked. If two requests have the
// same ID, even at different agents, then either the later request sees the other's key, or both
// choose the same name and the cluster accepts only one.
func (s *Server) createKey(x *exchange, request api.KeyCreateRequest) (key api.Key, err error) {
	baseName := request.Name
	// uncertainCreates holds the name, including any suffix, that an attempt with an unknown outcome used.
	if attemptedName, ok := s.uncertainCreates.Load(baseName); ok {
		request.Name = attemptedName.(string)
	} else if request.Name, err = s.token.findUnusedName(x, baseName); err != nil {
		return key, mapClusterError(err, createReturnValues)
	}
	x.markForReport(request.Name) // log the outcome of this call, even if it succeeds

	// Refuse a CKA_ID that another key has and, if uniqueLabel is set, also such a CKA_LABEL.
	uniqueLabel := request.Labels[storedCKAID] == "" // without an ID, only the label identifies the key
	if err := s.token.claimIDAndLabel(x, request.Name, request.Labels, uniqueLabel); err != nil {
		return key, mapClusterError(err, createReturnValues)
	}
	key, err = s.config.Custodian.CreateKey(x, request)
	var apiErr *api.Error
	switch {
	case err == nil:
		s.uncertainCreates.Delete(baseName)
	case !errors.As(err, &apiErr) || apiErr.Code == api.CodeTimeout || apiErr.Code == api.CodeUnavailable:
		// The key may have been created, so a retry must use the same name.
		s.uncertainCreates.Store(baseName, request.Name)
	case apiErr.Code == api.CodeUnsupported && keytype.ByName(request.Type).Generic:
		// A generic curve is one that Go's standard library does not implement.
		return key, &refusal{ckrCurveNotSupported, err}
	case apiErr.Code == api.CodeExists:
		_, isRetry := s.uncertainCreates.LoadAndDelete(baseName)
		if isRetry { // the previous attempt may have created the existing key
			key, err = s.fetchMatchingKey(x, request)
		}
	}
	return key, mapClusterError(err, createReturnValues)
}

// fetchMatchingKey fetches the key that request names. It fails unless the key has the requested type,
// CKA_ID and CKA_LABEL.
func (s *Server) fetchMatchingKey(x *exchange, request api.KeyCreateRequest) (api.Key, error) {
	key, err := s.config.Custodian.Key(x, request.Name)
	if err != nil {
		return key, err
	}
	if key.Type == request.Type &&
		key.Labels[storedCKAID] == request.Labels[storedCKAID] &&
		key.Labels[storedCKALabel] == request.Labels[storedCKALabel] {
		return key, nil
	}
	return key, refuse(ckrAttributeValueInvalid, "key %s already exists with a different type, CKA_ID or CKA_LABEL: "+
		"choose another ID and label",
		request.Name)
}
