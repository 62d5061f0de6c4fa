package pkcs11

// This file converts the cluster's keys into PKCS #11 objects. By default, a version has the CKA_ID
// NAME@VERSION. Its CKA_LABEL is originally NAME, and becomes NAME@VERSION when the key is rotated.
// A program or an import may choose other values for version 1.
//
// A search can match an object under several such values. Some programs instead list all private keys and
// compare the attributes themselves. For them, the token adds duplicates: copies with the alternative values.

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/hex"
	"math/big"
	"regexp"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// These entries of api.Key.Labels (a key's cluster labels) store the attribute values that a program has chosen.
const (
	storedCKAID    = keylabel.PKCS11ID    // CKA_ID, in hexadecimal
	storedCKALabel = keylabel.PKCS11Label // CKA_LABEL
)

// object is an immutable PKCS #11 object: a secret key, one half of a key pair, or a certificate.
type object struct {
	template
	identity string           // determines the handle, and is stable across listings; empty for a derived secret
	ref      string           // NAME@VERSION of the key in the cluster; empty for other objects
	public   crypto.PublicKey // set for both halves of a key pair
	labels   *versionLabels   // set for the cluster's keys and for their certificates
	// certificate is set for a certificate.
	certificate *x509.Certificate
	// duplicate marks a copy of a private key under another label or ID. Only a search by class
	// alone finds it. See duplicateWithKeyName.
	duplicate bool
}

func (o *object) class() objectClass { return objectClass(o.numberOr(ckaClass, 0)) }

// matches reports whether a search for the attributes in wanted finds o.
func (o *object) matches(wanted template) bool {
	if o.duplicate && (len(wanted) != 1 || wanted[0].kind != ckaClass) {
		return false
	}
	for _, w := range wanted {
		if w.kind == ckaID && o.labels != nil && string(w.value) == o.labels.ref {
			continue // NAME@VERSION also finds a version that has another ID
		}
		if w.kind == ckaLabel && o.labels != nil {
			if !o.labels.match(string(w.value), wanted) {
				return false
			}
		} else if v, ok := o.value(w.kind); !ok || !bytes.Equal(v, w.value) {
			return false
		}
	}
	return true
}

// isSensitive reports whether attribute t of o is secret key material, which is never returned.
func (o *object) isSensitive(t attributeType) bool {
	// The range covers the private components of an RSA key.
	private := o.class() == ckoPrivateKey && t >= ckaPrivateExponent && t <= ckaCoefficient
	return (t == ckaValue && o.boolOr(ckaSensitive, false)) || private
}

// keyObjects returns the objects of all usable versions of a key. There are none for an
// Ed25519 key, because no released version of p11-kit transmits its signatures.
func keyObjects(key api.Key) []*object {
	var objects []*object
	_, newestUsable := custodian.Version(key, 0) // version 0 means the newest
	for _, v := range key.Versions {
		if _, usable := custodian.Version(key, v.Number); !usable {
			continue
		}
		added := versionObjects(key, v)
		objects = append(objects, added...)

		// Duplicates have the label NAME, which must not select an older version if the newest is unusable.
		if len(added) == 0 || added[0].class() != ckoPrivateKey || !newestUsable {
			continue
		}
		private := added[0]
		if private.labels.current() != private.labels.original() { // a rotation has changed the label
			objects = append(objects, private.duplicateWithKeyName())
		}
		if importedWithIDOrLabel(key, v) {
			objects = append(objects, private.duplicateWithDefaultID())
		}
	}
	return objects
}

// derivedName matches the names that nameFor creates for keys that programs generate: id-HEX, label-HASH or
// unnamed-RANDOM, with an optional numeric suffix. It captures HEX, which is the key's CKA_ID.
var derivedName = regexp.MustCompile(`\b(?:id-([0-9a-f]+)|label-[0-9a-f]{32}|unnamed-[a-z2-7]{26})(?:\.\d+)?$`)

// importedWithIDOrLabel reports whether v is a first version that was imported with its own CKA_ID or CKA_LABEL.
// Programs may refer to such a version by the key's name as well, so it needs a duplicate with the default values.
//
// The result is false for two kinds of key whose names programs do not use:
//
//   - A key that is pending deletion and has released its name, so that another key can have it as its label.
//   - A key whose name the agent derived (see derivedName). A program generated that key, but a rebuild of the
//     cluster imports it.
func importedWithIDOrLabel(key api.Key, v api.KeyVersion) bool {
	id, label := key.Labels[storedCKAID], key.Labels[storedCKALabel]
	usesDefaults := id == "" && (label == "" || label == key.Name)
	importedFirst := v.Number == 1 && v.Imported != ""
	if !importedFirst || isNameReleased(key) || usesDefaults {
		return false
	}
	match := derivedName.FindStringSubmatch(key.Name)
	// The name was not derived if it has none of the derived forms, or if it is id-HEX but HEX is not the key's ID.
	return match == nil || (match[1] != "" && match[1] != id)
}

// versionObjects returns the objects of one key version: either an AES key, or a private key followed
// by its public key. It returns nil if the type is unsupported or the public key is invalid.
func versionObjects(key api.Key, v api.KeyVersion) []*object {
	ref := custodian.Ref(key.Name, v.Number)
	id, labels := []byte(ref), labelsOf(key, v.Number)
	if chosen, err := hex.DecodeString(key.Labels[storedCKAID]); v.Number == 1 && err == nil && len(chosen) > 0 {
		id = chosen
	}
	allows := func(anyOf ...api.Verb) []byte {
		return boolean(slices.ContainsFunc(key.Usage, func(verb api.Verb) bool { return slices.Contains(anyOf, verb) }))
	}

	// All key objects have the attributes in common. AES keys and private keys also have those in secret.
	common := template{
		{ckaToken, boolean(true)}, {ckaPrivate, boolean(false)}, {ckaModifiable, boolean(v.Number == 1)},
		{ckaCopyable, boolean(false)}, {ckaDestroyable, boolean(true)}, {ckaLabel, []byte(labels.current())},
		{ckaID, id}, {ckaStartDate, nil}, {ckaEndDate, nil}, {ckaLocal, boolean(v.Imported == "")},
	}
	secret := append(template{
		{ckaSensitive, boolean(true)}, {ckaExtractable, boolean(false)},
		{ckaAlwaysSensitive, boolean(v.Imported == "")}, {ckaNeverExtractable, boolean(v.Imported == "")},
		{ckaAlwaysAuthenticate, boolean(false)}, {ckaWrapWithTrusted, boolean(false)},
		{ckaUnwrap, boolean(false)}, {ckaDecrypt, allows(api.VerbDecrypt)},
	}, common...)
	if t := keytype.ByName(key.Type); t.Family == keytype.AES {
		size := uint64(t.Bits / 8)
		return []*object{{identity: "secret " + ref, ref: ref, labels: labels, template: append(template{
			{ckaClass, number(ckoSecretKey)}, {ckaKeyType, number(ckkAES)}, {ckaValueLen, number(size)},
			{ckaKeyGenMechanism, number(unavailable)}, {ckaEncrypt, boolean(false)}, {ckaWrap, boolean(false)},
			{ckaSign, boolean(false)}, {ckaVerify, boolean(false)}, {ckaDerive, boolean(false)},
			{ckaTrusted, boolean(false)}, {ckaSignRecover, boolean(false)}, {ckaVerifyRecover, boolean(false)},
		}, secret...)}}
	}

	public, err := keytype.ParsePublic(v.Public)
	material := publicAttributes(public)
	if err != nil || material == nil {
		return nil
	}
	material = append(material, attribute{ckaPublicKeyInfo, v.Public}, attribute{ckaSubject, nil})
	privateAttrs := slices.Concat(template{
		{ckaClass, number(ckoPrivateKey)}, {ckaSign, allows(api.VerbSign)},
		{ckaSignRecover, boolean(false)}, {ckaDerive, allows(api.VerbDerive)},
	}, secret, material)
	publicAttrs := slices.Concat(template{
		{ckaClass, number(ckoPublicKey)}, {ckaVerify, allows(api.VerbSign, api.VerbVerify)},
		{ckaVerifyRecover, boolean(false)}, {ckaEncrypt, allows(api.VerbDecrypt)}, {ckaWrap, boolean(false)},
		{ckaDerive, allows(api.VerbDerive)}, {ckaTrusted, boolean(false)},
	}, common, material)
	return []*object{
		{identity: "private " + ref, ref: ref, public: public, labels: labels, template: privateAttrs},
		{identity: "public " + ref, ref: ref, public: public, labels: labels, template: publicAttrs},
	}
}

// publicAttributes returns the attributes of a public key, or nil for a type that is not
// supported.
func publicAttributes(public crypto.PublicKey) template {
	switch public := public.(type) {
	case *rsa.PublicKey:
		return template{
			{ckaKeyType, number(ckkRSA)}, {ckaKeyGenMechanism, number(uint64(ckmRSAKeyPairGen))},
			{ckaModulus, public.N.Bytes()}, {ckaModulusBits, number(uint64(public.N.BitLen()))},
			{ckaPublicExponent, big.NewInt(int64(public.E)).Bytes()},
		}
	case *ecdsa.PublicKey:
		curve := keytype.ByCurve(public.Curve).OID
		point, err := keytype.MarshalPoint(public)
		if curve == nil || err != nil {
			return nil
		}
		wrapped, err := asn1.Marshal(point) // CKA_EC_POINT is a DER OCTET STRING
		if err != nil {
			return nil
		}
		return template{
			{ckaKeyType, number(ckkEC)}, {ckaKeyGenMechanism, number(uint64(ckmECKeyPairGen))},
			{ckaECParams, curve}, {ckaECPoint, wrapped},
		}
	}
	return nil
}

// secretObject returns a session object for a derived secret. The application may read its value.
func secretObject(value []byte) *object {
	return &object{template: template{
		{ckaClass, number(ckoSecretKey)}, {ckaKeyType, number(ckkGenericSecret)}, {ckaToken, boolean(false)},
		{ckaPrivate, boolean(false)}, {ckaSensitive, boolean(false)}, {ckaExtractable, boolean(true)},
		{ckaLocal, boolean(false)}, {ckaModifiable, boolean(false)}, {ckaDestroyable, boolean(true)},
		{ckaKeyGenMechanism, number(unavailable)},
		{ckaValueLen, number(uint64(len(value)))}, {ckaValue, value},
	}}
}
