package pkcs11

// This file dispatches the requests of p11-kit's RPC protocol. A request consists of a function
// number, a type signature and the arguments. The function's handler decodes the arguments in
// order, and encodes the results in the same way.
//
// Handlers are methods of application, the state of one program's connection. Their errors carry the CKR_ code
// that the program receives: a returnValue is only the code, and a refusal adds a reason for the log.

import (
	"cmp"
	"context"
)

// maxProtocolVersion is the newest version of p11-kit's protocol that the server supports.
const maxProtocolVersion = 2

// call describes one PKCS #11 function in p11-kit's protocol.
//
// The request and response fields are type signatures, which list the values in a message. They
// must match p11-kit's exactly, because clients compare them. The codes are y (byte), u (unsigned
// long), s (padded string), v (version), A (attribute), M (mechanism) and P (updated mechanism
// parameters). The prefix a denotes an array, and f the size of an output buffer.
type call struct {
	name              string
	request, response string
	handler           func(*application, *exchange) error // nil if the function is not supported
}

// run calls the handler and converts a panic into an error. p11-kit never reconnects, so a crash
// of this process would break the sessions of all applications.
func (c call) run(a *application, x *exchange) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = refuse(ckrDeviceError, "internal error in %s: %v", c.name, cause)
		}
	}()
	return c.handler(a, x)
}

// exchange holds the request and the response of a call in progress. It is also the call's context.
type exchange struct {
	context.Context
	in          decoder
	out         encoder
	usesCluster bool   // the call uses the cluster, so it is reported even if it succeeds
	subject     string // passed to Config.Report
}

// markForReport records that the call uses the cluster, so that its outcome is logged through
// Config.Report. subject names the key, if there is one.
func (x *exchange) markForReport(subject string) { x.usesCluster, x.subject = true, subject }

// endRequest returns an error if the request was malformed or has trailing bytes. A handler calls
// it after decoding the last argument.
func (x *exchange) endRequest() error {
	if x.in.malformed || len(x.in.rest) > 0 {
		return refuse(ckrArgumentsBad, "the request is malformed: the application's p11-kit may be incompatible")
	}
	return nil
}

// handleRequest executes a request and returns the body of the response. A non-nil readErr means
// that the request was too long to read, and the response is then CKR_DATA_LEN_RANGE.
func (a *application) handleRequest(ctx context.Context, body []byte, readErr error) []byte {
	x := &exchange{Context: ctx, in: decoder{rest: body}}
	number := x.in.uint32()
	function := calls[number]
	signature := string(x.in.bytes())
	var err error
	switch {
	case readErr != nil:
		err = &refusal{ckrDataLenRange, readErr}
	case function.handler == nil:
		err = refuse(ckrFunctionNotSupported, "the agent does not support this PKCS #11 function")
	case signature != function.request:
		err = refuse(ckrArgumentsBad, "invalid p11-kit request: argument types are %.40q, expected %q; "+
			"the application's p11-kit may be incompatible", signature, function.request)
	default:
		x.out.uint32(number)
		x.out.bytes([]byte(function.response))
		err = function.run(a, x)
	}

	// Log every call that used the cluster, and every failure that has a reason. A bare CKR_ code would add
	// nothing to what the application receives. The logged code is stored so that refuseRawRSA can repeat it.
	if _, isBareValue := err.(returnValue); x.usesCluster || (err != nil && !isBareValue) {
		a.config.report(cmp.Or(function.name, "unknown"), x.subject, err)
		a.lastReportedValue.Store(uint64(returnValueOf(err)))
	}
	if err == nil {
		return x.out.body
	}

	// An error response has the function number 0, and contains only the return value.
	var response encoder
	response.uint32(0)
	response.bytes([]byte("u"))
	response.uint64(uint64(returnValueOf(err)))
	return response.body
}

// The protocol has two function numbers for C_DeriveKey, with different responses.
const (
	callDeriveKey  = 62
	callDeriveKey2 = 89
)

// calls maps p11-kit's function numbers to the functions. If a handler that is wrapped in withRollback fails,
// the certificate chains that the application has recently removed are restored.
var calls = map[uint32]call{
	1:  {"C_Initialize", "ayyay", "", (*application).initialize},
	2:  {"C_Finalize", "", "", (*application).finalize},
	3:  {"C_GetInfo", "", "vsusv", (*application).info},
	4:  {"C_GetSlotList", "yfu", "au", (*application).slots},
	5:  {"C_GetSlotInfo", "u", "ssuvv", (*application).slotInfo},
	6:  {"C_GetTokenInfo", "u", "ssssuuuuuuuuuuuvvs", (*application).tokenInfo},
	7:  {"C_GetMechanismList", "ufu", "au", (*application).mechanismList},
	8:  {"C_GetMechanismInfo", "uu", "uuu", (*application).mechanismInfo},
	9:  {name: "C_InitToken"},
	10: {"C_OpenSession", "uu", "u", (*application).openSession},
	11: {"C_CloseSession", "u", "", (*application).closeSession},
	12: {"C_CloseAllSessions", "u", "", (*application).closeAllSessions},
	13: {"C_GetSessionInfo", "u", "uuuu", (*application).sessionInfo},
	14: {name: "C_InitPIN"},
	15: {name: "C_SetPIN"},
	16: {name: "C_GetOperationState"},
	17: {name: "C_SetOperationState"},
	18: {"C_Login", "uuay", "", (*application).login},
	19: {"C_Logout", "u", "", (*application).logout},
	20: {"C_CreateObject", "uaA", "u", withRollback((*application).createObject)},
	21: {name: "C_CopyObject"},
	22: {"C_DestroyObject", "uu", "", withRollback((*application).destroyObject)},
	23: {name: "C_GetObjectSize"},
	24: {"C_GetAttributeValue", "uufA", "aAu", (*application).getAttributes},
	25: {"C_SetAttributeValue", "uuaA", "", withRollback((*application).setAttributes)},
	26: {"C_FindObjectsInit", "uaA", "", (*application).findInit},
	27: {"C_FindObjects", "ufu", "au", (*application).findNext},
	28: {"C_FindObjectsFinal", "u", "", (*application).findFinal},
	29: {"C_EncryptInit", "uMu", "", (*application).encryptInit},
	30: {name: "C_Encrypt"},
	31: {name: "C_EncryptUpdate"},
	32: {name: "C_EncryptFinal"},
	33: {"C_DecryptInit", "uMu", "", (*application).decryptInit},
	34: {"C_Decrypt", "uayfy", "ay", (*application).decrypt},
	35: {"C_DecryptUpdate", "uayfy", "ay", (*application).decryptUpdate},
	36: {"C_DecryptFinal", "ufy", "ay", (*application).decryptFinal},
	37: {"C_DigestInit", "uM", "", (*application).digestInit},
	38: {"C_Digest", "uayfy", "ay", (*application).digest},
	39: {"C_DigestUpdate", "uay", "", (*application).digestUpdate},
	40: {name: "C_DigestKey"},
	41: {"C_DigestFinal", "ufy", "ay", (*application).digestFinal},
	42: {"C_SignInit", "uMu", "", (*application).signInit},
	43: {"C_Sign", "uayfy", "ay", (*application).sign},
	44: {"C_SignUpdate", "uay", "", (*application).signUpdate},
	45: {"C_SignFinal", "ufy", "ay", (*application).signFinal},
	46: {name: "C_SignRecoverInit"},
	47: {name: "C_SignRecover"},
	48: {"C_VerifyInit", "uMu", "", (*application).verifyInit},
	49: {"C_Verify", "uayay", "", (*application).verify},
	50: {"C_VerifyUpdate", "uay", "", (*application).verifyUpdate},
	51: {"C_VerifyFinal", "uay", "", (*application).verifyFinal},
	52: {name: "C_VerifyRecoverInit"},
	53: {name: "C_VerifyRecover"},
	54: {name: "C_DigestEncryptUpdate"},
	55: {name: "C_DecryptDigestUpdate"},
	56: {name: "C_SignEncryptUpdate"},
	57: {name: "C_DecryptVerifyUpdate"},
	58: {"C_GenerateKey", "uMaA", "u", (*application).generateKey},
	59: {"C_GenerateKeyPair", "uMaAaA", "uu", withRollback((*application).generateKeyPair)},
	60: {name: "C_WrapKey"},
	61: {name: "C_UnwrapKey"},
	63: {"C_SeedRandom", "uay", "", (*application).seed},
	64: {"C_GenerateRandom", "ufy", "ay", (*application).random},
	65: {"C_WaitForSlotEvent", "u", "u", (*application).slotEvent},
	66: {"C_LoginUser", "uuayay", "", (*application).loginUser},
	67: {"C_SessionCancel", "uu", "", (*application).cancel},
	68: {name: "C_MessageEncryptInit"},
	69: {name: "C_EncryptMessage"},
	70: {name: "C_EncryptMessageBegin"},
	71: {name: "C_EncryptMessageNext"},
	72: {name: "C_MessageEncryptFinal"},
	73: {name: "C_MessageDecryptInit"},
	74: {name: "C_DecryptMessage"},
	75: {name: "C_DecryptMessageBegin"},
	76: {name: "C_DecryptMessageNext"},
	77: {name: "C_MessageDecryptFinal"},
	78: {name: "C_MessageSignInit"},
	79: {name: "C_SignMessage"},
	80: {name: "C_SignMessageBegin"},
	81: {name: "C_SignMessageNext"},
	82: {name: "C_MessageSignFinal"},
	83: {name: "C_MessageVerifyInit"},
	84: {name: "C_VerifyMessage"},
	85: {name: "C_VerifyMessageBegin"},
	86: {name: "C_VerifyMessageNext"},
	87: {name: "C_MessageVerifyFinal"},
	88: {name: "C_InitToken"},

	callDeriveKey:  {"C_DeriveKey", "uMuaA", "u", (*application).deriveKey},
	callDeriveKey2: {"C_DeriveKey", "uMuaA", "uPu", (*application).deriveKey2},
}
