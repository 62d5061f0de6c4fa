package pkcs11

import (
	"crypto"
	"maps"
	"slices"
)

// mechanism is a mechanism of PKCS #11, with the parameters that the caller gave.
type mechanism struct {
	kind mechanismType
	mechanismInfo

	digest     crypto.Hash // of PSS and OAEP, which MGF1 uses too
	label      []byte      // of OAEP
	peer       []byte      // the other side's public point
	nonce      []byte      // of AES-GCM
	additional []byte      // data that AES-GCM authenticates
}

// mechanismInfo describes a mechanism without its parameters.
type mechanismInfo struct {
	key   keyType
	flags uint64
	hash  crypto.Hash // with which the agent hashes the data; 0: the caller hashes it
	// parameters reads the parameters; nil where the mechanism has none.
	parameters func(*mechanism, *decoder) error
}

// Smallest and largest keys of C_GetMechanismInfo, in bits.
var keySizes = map[keyType][2]uint64{ckkRSA: {2048, 4096}, ckkEC: {224, 521}, ckkAES: {16, 32}}

var mechanisms = map[mechanismType]mechanismInfo{
	ckmRSAKeyPairGen: {key: ckkRSA, flags: ckfGenerateKeyPair},
	ckmRSAPKCS:       {key: ckkRSA, flags: ckfSign | ckfVerify | ckfDecrypt},
	ckmSHA256RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA256},
	ckmSHA384RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA384},
	ckmSHA512RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA512},
	ckmRSAPSS:        {key: ckkRSA, flags: ckfSign | ckfVerify, parameters: (*mechanism).pss},
	ckmSHA256RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA256, parameters: (*mechanism).pss},
	ckmSHA384RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA384, parameters: (*mechanism).pss},
	ckmSHA512RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, hash: crypto.SHA512, parameters: (*mechanism).pss},
	ckmRSAOAEP:       {key: ckkRSA, flags: ckfDecrypt, parameters: (*mechanism).oaep},
	ckmECKeyPairGen:  {key: ckkEC, flags: ckfGenerateKeyPair | ckfCurves},
	ckmECDSA:         {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves},
	ckmECDSASHA256:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, hash: crypto.SHA256},
	ckmECDSASHA384:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, hash: crypto.SHA384},
	ckmECDSASHA512:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, hash: crypto.SHA512},
	ckmECDH1Derive:   {key: ckkEC, flags: ckfDerive | ckfCurves | ckfCompressed, parameters: (*mechanism).ecdh},
	ckmAESGCM:        {key: ckkAES, flags: ckfDecrypt, parameters: (*mechanism).gcm},
	ckmSHA1:          {flags: ckfDigest, hash: crypto.SHA1},
	ckmSHA256:        {flags: ckfDigest, hash: crypto.SHA256},
	ckmSHA384:        {flags: ckfDigest, hash: crypto.SHA384},
	ckmSHA512:        {flags: ckfDigest, hash: crypto.SHA512},
}

func mechanismList() []uint64 {
	var list []uint64
	for _, kind := range slices.Sorted(maps.Keys(mechanisms)) {
		list = append(list, uint64(kind))
	}
	return list
}

// versionOfMechanisms is the first version of the protocol whose clients write no parameters
// for a mechanism that has none. Before the parameters of other mechanisms they write a byte
// that says whether there are any. Clients do so whatever version the server answers with.
const versionOfMechanisms = 2

// mechanism reads a mechanism and checks that it supports the use in the flag. A null
// pointer, which cancels an operation, gives noMechanism.
func (d *decoder) mechanism(offered byte, use uint64) (mechanism, error) {
	m := mechanism{kind: mechanismType(d.uint32())}
	if m.kind == noMechanism || d.malformed {
		return m, nil
	}
	known, ok := mechanisms[m.kind]
	if !ok || known.flags&use == 0 {
		return m, refuse(ckrMechanismInvalid, "mechanism %#x is not supported for this use", uint32(m.kind))
	}
	m.mechanismInfo = known
	if known.parameters == nil {
		if offered < versionOfMechanisms {
			d.bytes()
		}
		return m, nil
	}
	if offered >= versionOfMechanisms && d.byte() == 0 {
		return m, refuse(ckrMechanismParamInvalid, "mechanism %#x needs parameters", uint32(m.kind))
	}
	return m, known.parameters(&m, d)
}

// hashes are the hashes that parameters may name, each with its MGF1.
var hashes = map[mechanismType]struct {
	hash crypto.Hash
	mgf  uint64
}{
	ckmSHA1:   {crypto.SHA1, ckgMGF1SHA1},
	ckmSHA256: {crypto.SHA256, ckgMGF1SHA256},
	ckmSHA384: {crypto.SHA384, ckgMGF1SHA384},
	ckmSHA512: {crypto.SHA512, ckgMGF1SHA512},
}

func (m *mechanism) hashAndMGF(d *decoder) error {
	kind, mgf := d.uint64(), d.uint64()
	h, ok := hashes[mechanismType(kind)]
	if !ok || kind > uint64(noMechanism) || h.mgf != mgf {
		return refuse(ckrMechanismParamInvalid, "hash %#x with mask function %#x: want SHA-256, SHA-384 or SHA-512, and MGF1 with the same", kind, mgf)
	}
	m.digest = h.hash
	return nil
}

func (m *mechanism) pss(d *decoder) error {
	err := m.hashAndMGF(d)
	salt := d.uint64()
	if err != nil {
		return err
	}
	if m.hash != 0 && m.hash != m.digest {
		return refuse(ckrMechanismParamInvalid, "the data is hashed with %v, and the parameters of PSS say %v", m.hash, m.digest)
	}
	if salt != uint64(m.digest.Size()) {
		return refuse(ckrMechanismParamInvalid, "PSS with a salt of %d bytes: it must be as long as the hash, %d", salt, m.digest.Size())
	}
	return nil
}

func (m *mechanism) oaep(d *decoder) error {
	err := m.hashAndMGF(d)
	source, label := d.uint64(), d.bytes()
	if err == nil && source != ckzDataSpecified && len(label) > 0 {
		return refuse(ckrMechanismParamInvalid, "no source %#x for the label of OAEP", source)
	}
	m.label = label
	return err
}

func (m *mechanism) ecdh(d *decoder) error {
	kdf, shared := d.uint64(), d.bytes()
	m.peer = d.bytes()
	if kdf != ckdNull || len(shared) > 0 {
		return refuse(ckrMechanismParamInvalid, "key derivation %#x after ECDH is not supported: use CKD_NULL, and derive in the program", kdf)
	}
	return nil
}

// Lengths that a device's AES-GCM supports, in bytes.
const (
	gcmNonce = 12
	gcmTag   = 16
)

func (m *mechanism) gcm(d *decoder) error {
	m.nonce = d.bytes()
	d.uint64() // the nonce's length in bits, which many callers leave at 0
	m.additional = d.bytes()
	if tag := d.uint64(); len(m.nonce) != gcmNonce || tag != gcmTag*8 {
		return refuse(ckrMechanismParamInvalid, "AES-GCM with a nonce of %d bytes and a tag of %d bits: want 12 and 128", len(m.nonce), tag)
	}
	return nil
}
