//go:build pkcs11

package pkcs11

import (
	"crypto"
	"encoding/binary"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// Names that are in version 3 of the standard but not in the binding.
const (
	mechanismEdwardsKeyPairGen = 0x1055
	mechanismEdDSA             = 0x1057
	mechanismKeyWrapKWP        = 0x210B
	keyTypeEdwards             = 0x40
	codeAEADDecryptFailed      = pkcs11.Error(0x42)
)

// generators maps a family to the mechanism that makes its keys.
var generators = map[hsm.Family]uint{
	hsm.FamilyRSA:     pkcs11.CKM_RSA_PKCS_KEY_PAIR_GEN,
	hsm.FamilyEC:      pkcs11.CKM_EC_KEY_PAIR_GEN,
	hsm.FamilyEd25519: mechanismEdwardsKeyPairGen,
	hsm.FamilyAES:     pkcs11.CKM_AES_KEY_GEN,
	hsm.FamilyHMAC:    pkcs11.CKM_GENERIC_SECRET_KEY_GEN,
}

// hmacs maps a hash to the mechanism of its HMAC.
var hmacs = map[crypto.Hash]uint{
	crypto.SHA256: pkcs11.CKM_SHA256_HMAC, crypto.SHA384: pkcs11.CKM_SHA384_HMAC, crypto.SHA512: pkcs11.CKM_SHA512_HMAC,
}

// oidEd25519 is CKA_EC_PARAMS of Ed25519 (RFC 8410).
var oidEd25519 = keytype.ByName(hsm.Ed25519).OID

func mechanism(m uint, parameter any) []*pkcs11.Mechanism {
	return []*pkcs11.Mechanism{pkcs11.NewMechanism(m, parameter)}
}

func attribute(t uint, value any) *pkcs11.Attribute { return pkcs11.NewAttribute(t, value) }

// decodeUint reads an integer attribute in the machine's own size and byte order.
func decodeUint(value []byte) uint {
	switch len(value) {
	case 4:
		return uint(binary.NativeEndian.Uint32(value))
	case 8:
		return uint(binary.NativeEndian.Uint64(value))
	}
	return 0
}
