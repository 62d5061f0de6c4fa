//go:build pkcs11

package pkcs11

import (
	"crypto"
	"encoding/binary"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// These constants are defined in PKCS#11 version 3, but are missing from github.com/miekg/pkcs11.
const (
	mechanismEdwardsKeyPairGen = 0x1055
	mechanismEdDSA             = 0x1057
	mechanismKeyWrapKWP        = 0x210B
	keyTypeEdwards             = 0x40
	codeAEADDecryptFailed      = pkcs11.Error(0x42)
)

// generators maps each key family to the mechanism (a PKCS#11 algorithm) that generates its keys.
var generators = map[hsm.Family]uint{
	hsm.FamilyRSA:     pkcs11.CKM_RSA_PKCS_KEY_PAIR_GEN,
	hsm.FamilyEC:      pkcs11.CKM_EC_KEY_PAIR_GEN,
	hsm.FamilyEd25519: mechanismEdwardsKeyPairGen,
	hsm.FamilyAES:     pkcs11.CKM_AES_KEY_GEN,
	hsm.FamilyHMAC:    pkcs11.CKM_GENERIC_SECRET_KEY_GEN,
}

// hmacs maps each supported hash to its HMAC mechanism.
var hmacs = map[crypto.Hash]uint{
	crypto.SHA256: pkcs11.CKM_SHA256_HMAC, crypto.SHA384: pkcs11.CKM_SHA384_HMAC, crypto.SHA512: pkcs11.CKM_SHA512_HMAC,
}

// oidEd25519 is the CKA_EC_PARAMS value for Ed25519 (RFC 8410).
var oidEd25519 = keytype.ByName(hsm.Ed25519).OID

func mechanism(m uint, parameter any) []*pkcs11.Mechanism {
	return []*pkcs11.Mechanism{pkcs11.NewMechanism(m, parameter)}
}

func attribute(t uint, value any) *pkcs11.Attribute { return pkcs11.NewAttribute(t, value) }

// decodeUint decodes a CK_ULONG attribute, which has the machine's native size and byte order. It returns
// 0 unless value has 4 or 8 bytes.
func decodeUint(value []byte) uint {
	switch len(value) {
	case 4:
		return uint(binary.NativeEndian.Uint32(value))
	case 8:
		return uint(binary.NativeEndian.Uint64(value))
	}
	return 0
}
