package pkcs11

import "fmt"

// This file defines constants of PKCS #11 (v2.40 and v3.0). The names follow the standard: ckrOK is CKR_OK.

// returnValue is a CK_RV, the result of a PKCS #11 function. It implements error so that handlers can return it.
type returnValue uint64

const (
	ckrOK                          returnValue = 0x0
	ckrSlotIDInvalid               returnValue = 0x3
	ckrFunctionFailed              returnValue = 0x6
	ckrArgumentsBad                returnValue = 0x7
	ckrNoEvent                     returnValue = 0x8
	ckrAttributeSensitive          returnValue = 0x11
	ckrAttributeTypeInvalid        returnValue = 0x12
	ckrAttributeValueInvalid       returnValue = 0x13
	ckrAttributeReadOnly           returnValue = 0x10
	ckrActionProhibited            returnValue = 0x1B
	ckrDataInvalid                 returnValue = 0x20
	ckrDataLenRange                returnValue = 0x21
	ckrDeviceError                 returnValue = 0x30
	ckrEncryptedDataInvalid        returnValue = 0x40
	ckrEncryptedDataLenRange       returnValue = 0x41
	ckrFunctionNotSupported        returnValue = 0x54
	ckrKeyHandleInvalid            returnValue = 0x60
	ckrKeyTypeInconsistent         returnValue = 0x63
	ckrKeyFunctionNotPermitted     returnValue = 0x68
	ckrMechanismInvalid            returnValue = 0x70
	ckrMechanismParamInvalid       returnValue = 0x71
	ckrObjectHandleInvalid         returnValue = 0x82
	ckrOperationActive             returnValue = 0x90
	ckrOperationNotInitialized     returnValue = 0x91
	ckrSessionCount                returnValue = 0xB1
	ckrSessionHandleInvalid        returnValue = 0xB3
	ckrSessionReadOnly             returnValue = 0xB5
	ckrSignatureInvalid            returnValue = 0xC0
	ckrSignatureLenRange           returnValue = 0xC1
	ckrTemplateIncomplete          returnValue = 0xD0
	ckrTemplateInconsistent        returnValue = 0xD1
	ckrTokenWriteProtected         returnValue = 0xE2
	ckrRandomSeedNotSupported      returnValue = 0x120
	ckrCurveNotSupported           returnValue = 0x140
	ckrBufferTooSmall              returnValue = 0x150
	ckrSessionParallelNotSupported returnValue = 0xB4
)

func (v returnValue) Error() string { return fmt.Sprintf("PKCS #11 return value %#x", uint64(v)) }

// attributeType is a CK_ATTRIBUTE_TYPE.
type attributeType uint32

const (
	ckaClass               attributeType = 0x0
	ckaToken               attributeType = 0x1
	ckaPrivate             attributeType = 0x2
	ckaLabel               attributeType = 0x3
	ckaValue               attributeType = 0x11
	ckaCertificateType     attributeType = 0x80
	ckaIssuer              attributeType = 0x81
	ckaSerialNumber        attributeType = 0x82
	ckaTrusted             attributeType = 0x86
	ckaCertificateCategory attributeType = 0x87
	ckaJavaSecurityDomain  attributeType = 0x88
	ckaKeyType             attributeType = 0x100
	ckaSubject             attributeType = 0x101
	ckaID                  attributeType = 0x102
	ckaSensitive           attributeType = 0x103
	ckaEncrypt             attributeType = 0x104
	ckaDecrypt             attributeType = 0x105
	ckaWrap                attributeType = 0x106
	ckaUnwrap              attributeType = 0x107
	ckaSign                attributeType = 0x108
	ckaSignRecover         attributeType = 0x109
	ckaVerify              attributeType = 0x10A
	ckaVerifyRecover       attributeType = 0x10B
	ckaDerive              attributeType = 0x10C
	ckaStartDate           attributeType = 0x110
	ckaEndDate             attributeType = 0x111
	ckaModulus             attributeType = 0x120
	ckaModulusBits         attributeType = 0x121
	ckaPublicExponent      attributeType = 0x122
	ckaPrivateExponent     attributeType = 0x123
	ckaCoefficient         attributeType = 0x128
	ckaPublicKeyInfo       attributeType = 0x129
	ckaPrimeBits           attributeType = 0x133
	ckaSubprimeBits        attributeType = 0x134
	ckaValueBits           attributeType = 0x160
	ckaValueLen            attributeType = 0x161
	ckaExtractable         attributeType = 0x162
	ckaLocal               attributeType = 0x163
	ckaNeverExtractable    attributeType = 0x164
	ckaAlwaysSensitive     attributeType = 0x165
	ckaKeyGenMechanism     attributeType = 0x166
	ckaModifiable          attributeType = 0x170
	ckaCopyable            attributeType = 0x171
	ckaDestroyable         attributeType = 0x172
	ckaECParams            attributeType = 0x180
	ckaECPoint             attributeType = 0x181
	ckaSecondaryAuth       attributeType = 0x200
	ckaAuthPINFlags        attributeType = 0x201
	ckaAlwaysAuthenticate  attributeType = 0x202
	ckaWrapWithTrusted     attributeType = 0x210
	ckaHWFeatureType       attributeType = 0x300
	ckaResetOnInit         attributeType = 0x301
	ckaHasReset            attributeType = 0x302
	ckaPixelX              attributeType = 0x400
	ckaBitsPerPixel        attributeType = 0x406
	ckaColor               attributeType = 0x405
	ckaMechanismType       attributeType = 0x500
	ckaWrapTemplate        attributeType = 0x40000211
	ckaUnwrapTemplate      attributeType = 0x40000212
	ckaDeriveTemplate      attributeType = 0x40000213
	ckaAllowedMechanisms   attributeType = 0x40000600
)

// objectClass is a CK_OBJECT_CLASS.
type objectClass uint64

const (
	ckoCertificate objectClass = 1
	ckoPublicKey   objectClass = 2
	ckoPrivateKey  objectClass = 3
	ckoSecretKey   objectClass = 4
)

// keyType is a CK_KEY_TYPE.
type keyType uint64

const (
	ckkRSA           keyType = 0x0
	ckkEC            keyType = 0x3
	ckkGenericSecret keyType = 0x10
	ckkAES           keyType = 0x1F
)

// mechanismType is a CK_MECHANISM_TYPE.
type mechanismType uint32

const (
	ckmRSAKeyPairGen mechanismType = 0x0
	ckmRSAPKCS       mechanismType = 0x1
	ckmRSAX509       mechanismType = 0x3
	ckmRSAOAEP       mechanismType = 0x9
	ckmRSAPSS        mechanismType = 0xD
	ckmSHA256RSAPKCS mechanismType = 0x40
	ckmSHA384RSAPKCS mechanismType = 0x41
	ckmSHA512RSAPKCS mechanismType = 0x42
	ckmSHA256RSAPSS  mechanismType = 0x43
	ckmSHA384RSAPSS  mechanismType = 0x44
	ckmSHA512RSAPSS  mechanismType = 0x45
	ckmSHA1          mechanismType = 0x220
	ckmSHA256        mechanismType = 0x250
	ckmSHA384        mechanismType = 0x260
	ckmSHA512        mechanismType = 0x270
	ckmECKeyPairGen  mechanismType = 0x1040
	ckmECDSA         mechanismType = 0x1041
	ckmECDSASHA256   mechanismType = 0x1044
	ckmECDSASHA384   mechanismType = 0x1045
	ckmECDSASHA512   mechanismType = 0x1046
	ckmECDH1Derive   mechanismType = 0x1050
	ckmAESGCM        mechanismType = 0x1087
	noMechanism      mechanismType = 0xFFFFFFFF // a null pointer, which cancels the operation

	unavailable uint64 = ^uint64(0) // CK_UNAVAILABLE_INFORMATION

	// These flags describe a mechanism in CK_MECHANISM_INFO.
	ckfHW              uint64 = 0x1
	ckfDecrypt         uint64 = 0x200
	ckfDigest          uint64 = 0x400
	ckfSign            uint64 = 0x800
	ckfVerify          uint64 = 0x2000
	ckfGenerateKeyPair uint64 = 0x10000
	ckfDerive          uint64 = 0x80000
	ckfCurves          uint64 = 0x1900000 // CKF_EC_F_P | CKF_EC_NAMEDCURVE | CKF_EC_UNCOMPRESS
	ckfCompressed      uint64 = 0x2000000 // CKF_EC_COMPRESS
)

// These are values of CK_RSA_PKCS_MGF_TYPE, CK_EC_KDF_TYPE and CK_RSA_PKCS_OAEP_SOURCE_TYPE.
const (
	ckgMGF1SHA1      uint64 = 1
	ckgMGF1SHA256    uint64 = 2
	ckgMGF1SHA384    uint64 = 3
	ckgMGF1SHA512    uint64 = 4
	ckdNull          uint64 = 1
	ckzDataSpecified uint64 = 1
)

// These are the flags of slots, tokens and sessions, and the states of sessions.
const (
	ckfTokenPresent       uint64 = 0x1
	ckfHWSlot             uint64 = 0x4
	ckfRNG                uint64 = 0x1
	ckfUserPINInitialized uint64 = 0x8
	ckfTokenInitialized   uint64 = 0x400
	ckfDontBlock          uint64 = 0x1
	ckfRWSession          uint64 = 0x2
	ckfSerialSession      uint64 = 0x4
	cksROPublicSession    uint64 = 0
	cksROUserFunctions    uint64 = 1
	cksRWPublicSession    uint64 = 2
	cksRWUserFunctions    uint64 = 3
)
