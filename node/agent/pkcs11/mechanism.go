package pkcs11

import (
	"crypto"
	"maps"
	"slices"

	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// mechanism is a PKCS #11 mechanism (an algorithm), with the parameters that the caller supplied.
type mechanism struct {
	kind mechanismType
	mechanismInfo

	paddingHash crypto.Hash // the PSS or OAEP hash, also used by the mask generation function MGF1
	label       []byte      // the OAEP label
	peer        []byte      // the ECDH peer's public point
	nonce       []byte      // the AES-GCM nonce
	aad         []byte      // the AES-GCM additional authenticated data
}

// mechanismInfo describes a mechanism without its parameters.
type mechanismInfo struct {
	key      keyType
	flags    uint64      // the CKF_ flags, which include the supported operations
	dataHash crypto.Hash // the hash that the agent applies to the data, or 0 if it applies none
	// params reads and validates the mechanism's parameters. It is nil if the mechanism has none.
	params func(*mechanism, *decoder) error
}

// keySizes holds the minimum and maximum key sizes for C_GetMechanismInfo, in bits for RSA and EC and in bytes for AES.
var keySizes = map[keyType][2]uint64{ckkRSA: {2048, 4096}, ckkEC: {224, 521}, ckkAES: {16, 32}}

// mechanisms lists the mechanisms that the token supports.
var mechanisms = map[mechanismType]mechanismInfo{
	ckmRSAKeyPairGen: {key: ckkRSA, flags: ckfGenerateKeyPair},
	ckmRSAPKCS:       {key: ckkRSA, flags: ckfSign | ckfVerify | ckfDecrypt},
	ckmSHA256RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA256},
	ckmSHA384RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA384},
	ckmSHA512RSAPKCS: {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA512},
	ckmRSAPSS:        {key: ckkRSA, flags: ckfSign | ckfVerify, params: (*mechanism).readPSS},
	ckmSHA256RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA256, params: (*mechanism).readPSS},
	ckmSHA384RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA384, params: (*mechanism).readPSS},
	ckmSHA512RSAPSS:  {key: ckkRSA, flags: ckfSign | ckfVerify, dataHash: crypto.SHA512, params: (*mechanism).readPSS},
	ckmRSAOAEP:       {key: ckkRSA, flags: ckfDecrypt, params: (*mechanism).readOAEP},
	ckmECKeyPairGen:  {key: ckkEC, flags: ckfGenerateKeyPair | ckfCurves},
	ckmECDSA:         {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves},
	ckmECDSASHA256:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, dataHash: crypto.SHA256},
	ckmECDSASHA384:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, dataHash: crypto.SHA384},
	ckmECDSASHA512:   {key: ckkEC, flags: ckfSign | ckfVerify | ckfCurves, dataHash: crypto.SHA512},
	ckmECDH1Derive:   {key: ckkEC, flags: ckfDerive | ckfCurves | ckfCompressed, params: (*mechanism).readECDH},
	ckmAESGCM:        {key: ckkAES, flags: ckfDecrypt, params: (*mechanism).readGCM},
	ckmSHA1:          {flags: ckfDigest, dataHash: crypto.SHA1},
	ckmSHA256:        {flags: ckfDigest, dataHash: crypto.SHA256},
	ckmSHA384:        {flags: ckfDigest, dataHash: crypto.SHA384},
	ckmSHA512:        {flags: ckfDigest, dataHash: crypto.SHA512},
}

func mechanismList() []uint64 {
	var list []uint64
	for _, kind := range slices.Sorted(maps.Keys(mechanisms)) {
		list = append(list, uint64(kind))
	}
	return list
}

// parameterFlagVersion is the version of p11-kit's RPC protocol, which carries a program's PKCS #11 calls to the agent,
// that changed the encoding of mechanism parameters.
//
// Older clients always write a parameter field. From this version on, clients write nothing for a mechanism that
// takes no parameters. For other mechanisms, they first write a byte that is 0 if the program passed none.
// The encoding depends on the client's own version, not on the negotiated one.
const parameterFlagVersion = 2

// mechanism reads a mechanism and checks that it supports the operation in flag, such as ckfSign.
// A program cancels an operation by passing a null mechanism pointer, which yields the kind noMechanism.
// A truncated request may return no error, so the caller must also check d.malformed.
func (d *decoder) mechanism(clientVersion byte, flag uint64) (mechanism, error) {
	m := mechanism{kind: mechanismType(d.uint32())}
	if m.kind == noMechanism || d.malformed {
		return m, nil
	}
	known, ok := mechanisms[m.kind]
	if !ok || known.flags&flag == 0 {
		return m, refuse(ckrMechanismInvalid, "mechanism %#x is not supported for this operation: "+
			"configure the application to use one that pkcs11-tool --list-mechanisms shows", uint32(m.kind))
	}
	if err := fipsmode.CheckHash(known.dataHash); err != nil {
		return m, refuse(ckrMechanismInvalid, "%v", err)
	}
	m.mechanismInfo = known
	if known.params == nil {
		if clientVersion < parameterFlagVersion {
			d.bytes() // skip the unused parameter field
		}
		return m, nil
	}
	if clientVersion >= parameterFlagVersion && d.byte() == 0 { // consumes the presence flag
		return m, refuse(ckrMechanismParamInvalid,
			"malformed request: mechanism %#x requires parameters, but the application passed none", uint32(m.kind))
	}
	err := known.params(&m, d)
	return m, err
}

// hashes lists the hashes that PSS and OAEP parameters may specify, each with the matching MGF1 identifier.
var hashes = map[mechanismType]struct {
	hash crypto.Hash
	mgf  uint64
}{
	ckmSHA1:   {crypto.SHA1, ckgMGF1SHA1},
	ckmSHA256: {crypto.SHA256, ckgMGF1SHA256},
	ckmSHA384: {crypto.SHA384, ckgMGF1SHA384},
	ckmSHA512: {crypto.SHA512, ckgMGF1SHA512},
}

// readHashAndMGF reads the first two fields of the PSS or OAEP parameters, and sets m.paddingHash.
func (m *mechanism) readHashAndMGF(d *decoder) error {
	kind, mgf := d.uint64(), d.uint64()
	h, ok := hashes[mechanismType(kind)]
	if !ok || kind > 0xFFFFFFFF || h.mgf != mgf { // the conversion to mechanismType truncates to 32 bits
		return refuse(ckrMechanismParamInvalid,
			"unsupported hash %#x or mask function %#x: use SHA-256, SHA-384 or SHA-512, and MGF1 with the same hash",
			kind, mgf)
	}
	m.paddingHash = h.hash
	return nil
}

func (m *mechanism) readPSS(d *decoder) error {
	err := m.readHashAndMGF(d)
	saltSize := d.uint64()
	if err != nil {
		return err
	}
	if m.dataHash != 0 && m.dataHash != m.paddingHash {
		return refuse(ckrMechanismParamInvalid,
			"the mechanism hashes with %v, but the PSS parameters specify %v: use the same hash for both",
			m.dataHash, m.paddingHash)
	}
	if saltSize != uint64(m.paddingHash.Size()) {
		return refuse(ckrMechanismParamInvalid,
			"unsupported PSS salt length %d: the salt must be as long as the hash (%d bytes)",
			saltSize, m.paddingHash.Size())
	}
	return nil
}

func (m *mechanism) readOAEP(d *decoder) error {
	err := m.readHashAndMGF(d)
	source, label := d.uint64(), d.bytes()
	if err == nil && source != ckzDataSpecified && len(label) > 0 {
		return refuse(ckrMechanismParamInvalid, "unsupported OAEP label source %#x: must be CKZ_DATA_SPECIFIED", source)
	}
	m.label = label
	return err
}

func (m *mechanism) readECDH(d *decoder) error {
	kdf, shared := d.uint64(), d.bytes()
	m.peer = d.bytes()
	if kdf != ckdNull || len(shared) > 0 {
		return refuse(ckrMechanismParamInvalid,
			"ECDH cannot apply a key derivation function (got %#x) or shared data: use CKD_NULL, "+
				"and derive the key in the application", kdf)
	}
	return nil
}

// Devices support AES-GCM with these nonce and tag sizes, in bytes.
const (
	gcmNonceSize = 12
	gcmTagSize   = 16
)

func (m *mechanism) readGCM(d *decoder) error {
	m.nonce = d.bytes()
	d.uint64() // the nonce's length in bits, which many callers leave at 0
	m.aad = d.bytes()
	if tag := d.uint64(); len(m.nonce) != gcmNonceSize || tag != gcmTagSize*8 {
		return refuse(ckrMechanismParamInvalid,
			"AES-GCM requires a 12-byte nonce and a 128-bit tag, got %d bytes and %d bits", len(m.nonce), tag)
	}
	return nil
}
