package pkcs11

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/binary"
	"encoding/hex"
	"math/big"
	"regexp"
	"slices"

	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// These labels of a key in the cluster have the values that an application chose when it made
// the key.
const (
	labelID    = keylabel.PKCS11ID    // CKA_ID, in hexadecimal
	labelLabel = keylabel.PKCS11Label // CKA_LABEL
)

// object is a secret key, half of a key pair, or a certificate. It does not change.
type object struct {
	template
	identity string           // the same in every list
	ref      string           // NAME@VERSION of the key in the cluster; empty for other objects
	public   crypto.PublicKey // of a key pair
	labels   *labels          // of a key, and of a certificate for one
	// certificate is set for a certificate.
	certificate *x509.Certificate
	// second is set for a second object of a private key, which only a list of all private keys has.
	second bool
}

func (o *object) class() objectClass { return objectClass(o.number(ckaClass, 0)) }

// matches reports whether an object has all attributes of a search.
func (o *object) matches(wanted template) bool {
	if o.second && (len(wanted) != 1 || wanted[0].kind != ckaClass) {
		return false
	}
	for _, w := range wanted {
		if w.kind == ckaID && o.labels != nil && string(w.value) == o.labels.ofVersion {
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

// secret reports whether an attribute exists but is never returned.
func (o *object) secret(t attributeType) bool {
	private := o.class() == ckoPrivateKey && t >= ckaPrivateExponent && t <= ckaCoefficient
	return t == ckaValue && o.truth(ckaSensitive, false) || private
}

// keyObjects returns the objects of all usable versions of a key. There are none for an
// Ed25519 key, because no released version of p11-kit transmits its signatures.
func keyObjects(key api.Key) []*object {
	var objects []*object
	_, newestUsable := agent.Version(key, 0)
	for _, v := range key.Versions {
		if _, usable := agent.Version(key, v.Number); !usable {
			continue
		}
		own := versionObjects(key, v)
		objects = append(objects, own...)
		if len(own) == 0 || own[0].class() != ckoPrivateKey || !newestUsable {
			continue
		}
		if own[0].labels.shown() != own[0].labels.first() {
			objects = append(objects, own[0].underFormerLabel())
		}
		if arrivedWithIdentity(key, v) {
			objects = append(objects, own[0].underDefaultIdentity())
		}
	}
	return objects
}

// derivedName matches a name that nameFor derives from an ID or a hash, or generates. It captures the ID.
var derivedName = regexp.MustCompile(`\b(?:id-([0-9a-f]+)|label-[0-9a-f]{32}|unnamed-[a-z2-7]{26})(?:\.\d+)?$`)

// arrivedWithIdentity reports whether a version was imported with an ID or label of its own, while programs may also
// know it by the key's name. A rebuild imports all keys, but no program uses the names that the agent derived.
func arrivedWithIdentity(key api.Key, v api.KeyVersion) bool {
	id, label := key.Labels[labelID], key.Labels[labelLabel]
	if v.Number != 1 || v.Imported == "" || gaveUpName(key) || (id == "" && (label == "" || label == key.Name)) {
		return false
	}
	match := derivedName.FindStringSubmatch(key.Name)
	return match == nil || (match[1] != "" && match[1] != id)
}

func versionObjects(key api.Key, v api.KeyVersion) []*object {
	ref := agent.Ref(key.Name, v.Number)
	id, labels := []byte(ref), labelsOf(key, v.Number)
	if chosen, err := hex.DecodeString(key.Labels[labelID]); v.Number == 1 && err == nil && len(chosen) > 0 {
		id = chosen
	}
	may := func(anyOf ...api.Verb) []byte {
		return truth(slices.ContainsFunc(key.Usage, func(verb api.Verb) bool { return slices.Contains(anyOf, verb) }))
	}
	common := template{
		{ckaToken, truth(true)}, {ckaPrivate, truth(false)}, {ckaModifiable, truth(v.Number == 1)}, {ckaCopyable, truth(false)}, {ckaDestroyable, truth(true)},
		{ckaLabel, []byte(labels.shown())}, {ckaID, id}, {ckaStartDate, nil}, {ckaEndDate, nil}, {ckaLocal, truth(v.Imported == "")},
	}
	secret := append(template{
		{ckaSensitive, truth(true)}, {ckaExtractable, truth(false)},
		{ckaAlwaysSensitive, truth(v.Imported == "")}, {ckaNeverExtractable, truth(v.Imported == "")},
		{ckaAlwaysAuthenticate, truth(false)}, {ckaWrapWithTrusted, truth(false)}, {ckaUnwrap, truth(false)}, {ckaDecrypt, may(api.VerbDecrypt)},
	}, common...)
	if t := keytype.ByName(key.Type); t.Family == keytype.AES {
		size := uint64(t.Bits / 8)
		return []*object{{identity: "secret " + ref, ref: ref, labels: labels, template: append(template{
			{ckaClass, number(ckoSecretKey)}, {ckaKeyType, number(ckkAES)}, {ckaValueLen, number(size)}, {ckaKeyGenMechanism, number(unavailable)},
			{ckaEncrypt, truth(false)}, {ckaWrap, truth(false)}, {ckaSign, truth(false)}, {ckaVerify, truth(false)},
			{ckaDerive, truth(false)}, {ckaTrusted, truth(false)},
			{ckaSignRecover, truth(false)}, {ckaVerifyRecover, truth(false)},
		}, secret...)}}
	}
	public, err := keytype.ParsePublic(v.Public)
	material := publicAttributes(public)
	if err != nil || material == nil {
		return nil
	}
	material = append(material, attribute{ckaPublicKeyInfo, v.Public}, attribute{ckaSubject, nil})
	private := slices.Concat(template{
		{ckaClass, number(ckoPrivateKey)}, {ckaSign, may(api.VerbSign)}, {ckaSignRecover, truth(false)}, {ckaDerive, may(api.VerbDerive)},
	}, secret, material)
	half := slices.Concat(template{
		{ckaClass, number(ckoPublicKey)}, {ckaVerify, may(api.VerbSign, api.VerbVerify)}, {ckaVerifyRecover, truth(false)},
		{ckaEncrypt, may(api.VerbDecrypt)}, {ckaWrap, truth(false)}, {ckaDerive, may(api.VerbDerive)}, {ckaTrusted, truth(false)},
	}, common, material)
	return []*object{
		{identity: "private " + ref, ref: ref, public: public, labels: labels, template: private},
		{identity: "public " + ref, ref: ref, public: public, labels: labels, template: half},
	}
}

// publicAttributes returns the attributes of a public key, or nil for a type that is not
// supported.
func publicAttributes(public crypto.PublicKey) template {
	switch public := public.(type) {
	case *rsa.PublicKey:
		return template{
			{ckaKeyType, number(ckkRSA)}, {ckaKeyGenMechanism, number(uint64(ckmRSAKeyPairGen))}, {ckaModulus, public.N.Bytes()},
			{ckaModulusBits, number(uint64(public.N.BitLen()))}, {ckaPublicExponent, big.NewInt(int64(public.E)).Bytes()},
		}
	case *ecdsa.PublicKey:
		curve := keytype.ByCurve(public.Curve).OID
		point, err := keytype.MarshalPoint(public)
		if curve == nil || err != nil {
			return nil
		}
		wrapped, err := asn1.Marshal(point)
		if err != nil {
			return nil
		}
		return template{{ckaKeyType, number(ckkEC)}, {ckaKeyGenMechanism, number(uint64(ckmECKeyPairGen))}, {ckaECParams, curve}, {ckaECPoint, wrapped}}
	}
	return nil
}

// secretObject makes the object for a derived secret.
func secretObject(value []byte) *object {
	return &object{template: template{
		{ckaClass, number(ckoSecretKey)}, {ckaKeyType, number(ckkGenericSecret)}, {ckaToken, truth(false)}, {ckaPrivate, truth(false)},
		{ckaSensitive, truth(false)}, {ckaExtractable, truth(true)}, {ckaLocal, truth(false)}, {ckaModifiable, truth(false)}, {ckaDestroyable, truth(true)},
		{ckaKeyGenMechanism, number(unavailable)}, {ckaValueLen, binary.BigEndian.AppendUint64(nil, uint64(len(value)))}, {ckaValue, value},
	}}
}
