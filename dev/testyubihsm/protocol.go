package testyubihsm

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// A message is a command code, the length of its data in two bytes, and the data. All integers are big-endian.
const (
	headerSize     = 3
	maxMessageSize = 3136 // since firmware 2.4
)

// command is the first byte of a message.
type command byte

const (
	cmdCreateSession         command = 0x03
	cmdAuthenticateSession   command = 0x04
	cmdSessionMessage        command = 0x05
	cmdDeviceInfo            command = 0x06
	cmdCloseSession          command = 0x40
	cmdPutOpaque             command = 0x42
	cmdGetOpaque             command = 0x43
	cmdGenerateAsymmetricKey command = 0x46
	cmdSignPKCS1             command = 0x47
	cmdListObjects           command = 0x48
	cmdDecryptPKCS1          command = 0x49
	cmdExportWrapped         command = 0x4a
	cmdImportWrapped         command = 0x4b
	cmdPutWrapKey            command = 0x4c
	cmdGetObjectInfo         command = 0x4e
	cmdGetPseudoRandom       command = 0x51
	cmdGetPublicKey          command = 0x54
	cmdSignPSS               command = 0x55
	cmdSignECDSA             command = 0x56
	cmdDeriveECDH            command = 0x57
	cmdDeleteObject          command = 0x58
	cmdDecryptOAEP           command = 0x59
	cmdGenerateSymmetricKey  command = 0x6e
	cmdEncryptECB            command = 0x70

	errorResponse command = 0x7f // its data is an errorCode
	responseFlag  command = 0x80 // added to the code of a command that succeeded
)

// errorCode is the reason for which the device refuses a command.
type errorCode byte

const (
	errInvalidCommand          errorCode = 0x01
	errInvalidData             errorCode = 0x02
	errInvalidSession          errorCode = 0x03
	errAuthenticationFailed    errorCode = 0x04
	errSessionsFull            errorCode = 0x05
	errStorageFailed           errorCode = 0x07
	errWrongLength             errorCode = 0x08
	errInsufficientPermissions errorCode = 0x09
	errObjectNotFound          errorCode = 0x0b
	errInvalidID               errorCode = 0x0c
	errObjectExists            errorCode = 0x11
)

func (c errorCode) Error() string { return fmt.Sprintf("YubiHSM error %#02x", byte(c)) }

// algorithm identifies a type of key or data, or the parameters of an operation.
type algorithm byte

const (
	algRSA2048           algorithm = 9
	algRSA3072           algorithm = 10
	algRSA4096           algorithm = 11
	algP256              algorithm = 12
	algP384              algorithm = 13
	algP521              algorithm = 14
	algSecp256k1         algorithm = 15
	algBrainpoolP256     algorithm = 16
	algBrainpoolP384     algorithm = 17
	algBrainpoolP512     algorithm = 18
	algHMACSHA256        algorithm = 20
	algAES128CCMWrap     algorithm = 29
	algOpaqueData        algorithm = 30
	algOpaqueCertificate algorithm = 31
	algMGF1SHA1          algorithm = 32
	algMGF1SHA256        algorithm = 33
	algMGF1SHA384        algorithm = 34
	algMGF1SHA512        algorithm = 35
	algAuthentication    algorithm = 38
	algAES192CCMWrap     algorithm = 41
	algAES256CCMWrap     algorithm = 42
	algEd25519           algorithm = 46
	algP224              algorithm = 47
	algAES128            algorithm = 50
	algAES192            algorithm = 51
	algAES256            algorithm = 52

	lastAlgorithm algorithm = 55 // in firmware 2.4
)

// capabilities is a set of operations that an object permits.
type capabilities uint64

const (
	capSignPKCS            capabilities = 1 << 0x05
	capSignPSS             capabilities = 1 << 0x06
	capSignECDSA           capabilities = 1 << 0x07
	capDecryptPKCS         capabilities = 1 << 0x09
	capDecryptOAEP         capabilities = 1 << 0x0a
	capDeriveECDH          capabilities = 1 << 0x0b
	capExportWrapped       capabilities = 1 << 0x0c
	capImportWrapped       capabilities = 1 << 0x0d
	capExportableUnderWrap capabilities = 1 << 0x10
	capEncryptECB          capabilities = 1 << 0x33

	noCapabilities  capabilities = 0
	allCapabilities capabilities = 1<<0x38 - 1
)

// parseMessage splits a message into its command and its data.
func parseMessage(message []byte) (command, []byte, error) {
	if len(message) < headerSize || len(message) > maxMessageSize {
		return 0, nil, errWrongLength
	}
	data := message[headerSize:]
	if int(binary.BigEndian.Uint16(message[1:])) != len(data) {
		return 0, nil, errWrongLength
	}
	return command(message[0]), data, nil
}

// encodeResponse returns the message that reports the result of cmd. An error that is no errorCode comes from a
// cryptographic function that rejected its input.
func encodeResponse(cmd command, data []byte, err error) []byte {
	if err != nil {
		code := errInvalidData
		errors.As(err, &code)
		return encode(errorResponse, uint16(1), code)
	}
	return encode(cmd|responseFlag, uint16(len(data)), data)
}

// encode concatenates byte slices and values of a fixed size.
func encode(fields ...any) (out []byte) {
	for _, field := range fields {
		var err error
		if out, err = binary.Append(out, binary.BigEndian, field); err != nil {
			panic(err)
		}
	}
	return out
}

// decode reads a value of a fixed size from the start of data, and returns the remaining bytes.
func decode[T any](data []byte) (value T, rest []byte, err error) {
	size, err := binary.Decode(data, binary.BigEndian, &value)
	if err != nil {
		return value, nil, errWrongLength
	}
	return value, data[size:], nil
}
