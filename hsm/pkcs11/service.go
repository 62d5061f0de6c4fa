//go:build pkcs11

package pkcs11

import (
	"crypto"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/internal/helper"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// The vendor's PKCS#11 library (the module) is loaded in a child process, the helper. This file is the helper's
// entry point: it dispatches the requests of the parent process's Device to the methods of token.
//
// A frame is one encoded request or response. A request carries its arguments as a key slot, one integer
// (number) and a list of byte strings (parts). A successful response is also a list of parts.

// serviceName identifies this driver to package helper.
const serviceName = "pkcs11"

func init() {
	helper.Register(serviceName, func() helper.Handler {
		// A cgo call occupies its processor (P) until the runtime notices. With few Ps, other calls would wait.
		runtime.GOMAXPROCS(helperProcs)
		return new(service).handle
	})
}

// service is the state of a helper process: one module, and at most one open token.
type service struct {
	mu     sync.RWMutex // write-locked by exclusiveRequests, read-locked by the other requests
	module *pkcs11.Ctx
	token  *token

	timeout atomic.Int64 // Options.Timeout of the last reqOpen, or 0 before the first; read without mu
}

// tokenSummary is the response to reqOpen.
type tokenSummary struct {
	Serial       string
	Weakness     string           // a warning if keys can be extracted from the token
	Capabilities hsm.Capabilities // Types has every type for which the token has mechanisms, whether it works or not
	PINs         pinLimits
}

// exclusiveRequests is the set of requests that must not overlap with any other, such as those that
// reinitialise the module, log in or out, or wipe the token.
var exclusiveRequests = map[byte]bool{
	reqOpen: true, reqTokens: true, reqClose: true, reqTrial: true, reqInit: true, reqReset: true, reqProvision: true,
	reqLogin: true, reqChangePIN: true, reqUnblockPIN: true, reqChangeSOPIN: true, reqTestType: true,
	reqSlowTest: true,
}

// handle executes the request in frame and returns the response frame, or nil if the request is malformed.
func (s *service) handle(frame []byte) []byte {
	if len(frame) > 0 && isWatched(frame[0]) {
		return s.executeWatched(frame)
	}
	return s.execute(frame)
}

// execute implements handle. The parts of the result may be secret, so it wipes them after copying them into the
// response.
func (s *service) execute(frame []byte) []byte {
	r, ok := parseRequest(frame)
	if !ok {
		return nil
	}
	if exclusiveRequests[r.kind] {
		s.mu.Lock()
		defer s.mu.Unlock()
	} else {
		s.mu.RLock()
		defer s.mu.RUnlock()
	}

	parts, err := s.dispatch(r)
	if err != nil {
		return encodeError(err)
	}
	out := make([]byte, 1, 1+encodedSize(parts))
	out[0] = respOK
	out = appendParts(out, parts)
	for _, part := range parts {
		secret.Wipe(part)
	}
	return out
}

// dispatch executes a request and returns the parts of its response. The caller must hold s.mu.
func (s *service) dispatch(r request) ([][]byte, error) {
	if r.kind == reqOpen {
		return s.open(r.part(0))
	}
	if r.kind == reqTokens {
		return asJSON(s.tokens(string(r.part(0))))
	}
	if s.token == nil {
		return nil, errClosed
	}
	if r.kind == reqClose {
		_ = s.token.logOut("close")
		_ = s.module.Finalize()
		s.token = nil
		return nil, nil
	}
	if handler := tokenHandlers[r.kind]; handler != nil {
		return handler(s.token, r)
	}
	if handler := cryptoHandlers[r.kind]; handler != nil {
		out, err := handler(s.token, r)
		return [][]byte{out}, err
	}
	return nil, fmt.Errorf("pkcs11: internal error: unknown request %q", r.kind)
}

// open initialises the module and opens the token.
func (s *service) open(options []byte) ([][]byte, error) {
	var o Options
	if err := json.Unmarshal(options, &o); err != nil {
		return nil, err
	}
	s.timeout.Store(int64(o.Timeout))
	if err := s.resetModule(o.Module); err != nil {
		return nil, err
	}
	t, err := openToken(s.module, o)
	if err != nil {
		return nil, err
	}
	s.token = t
	summary := tokenSummary{Serial: t.serial, Weakness: t.weakness(), Capabilities: t.capabilities(), PINs: t.pins}
	return asJSON(summary, nil)
}

// resetModule discards the open token and reinitialises the module. It loads the module from path unless
// one is already loaded.
func (s *service) resetModule(path string) error {
	if s.token != nil && s.token.traits.behindConnector {
		// C_Finalize would leave the login's session open in the token, which has few of them.
		_ = s.module.Logout(s.token.anchor)
	}
	s.token = nil
	if s.module == nil {
		module, err := loadModule(path)
		if err != nil {
			return err
		}
		s.module = module
	}
	return initModule(s.module)
}

// asJSON converts a method's results to a response with a single JSON part.
func asJSON(value any, err error) ([][]byte, error) {
	if err != nil {
		return nil, err
	}
	out, err := json.Marshal(value)
	return [][]byte{out}, err
}

// tokenHandlers holds the handlers for the requests that read or change the token's state.
var tokenHandlers = map[byte]func(*token, request) ([][]byte, error){
	reqInfo:     func(t *token, _ request) ([][]byte, error) { return asJSON(t.info()) },
	reqPINTries: func(t *token, _ request) ([][]byte, error) { return asJSON(t.tries()) },
	reqDKEK:     func(t *token, _ request) ([][]byte, error) { return asJSON(t.dkekStatus()) },
	reqInspect:  func(t *token, _ request) ([][]byte, error) { return asJSON(t.inspect()) },
	reqTrial:    func(t *token, _ request) ([][]byte, error) { return nil, t.tryDKEK() },
	reqTestType: func(t *token, r request) ([][]byte, error) { return asJSON(t.testType(hsm.KeyType(r.part(0)))) },
	reqSlowTest: func(t *token, r request) ([][]byte, error) {
		if err := t.checkLoggedIn("generate"); err != nil {
			return nil, err
		}
		return asJSON(t.testType(hsm.KeyType(r.part(0))))
	},
	reqInit: func(t *token, r request) ([][]byte, error) {
		soPIN, pin, label, shares := r.part(0), r.part(1), string(r.part(2)), int(r.number)
		return nil, t.initialise(soPIN, pin, label, shares)
	},
	reqReset: func(t *token, r request) ([][]byte, error) {
		label, shares := string(r.part(0)), int(r.number)
		return nil, t.reset(label, shares)
	},
	reqProvision: func(t *token, r request) ([][]byte, error) {
		soPIN, pin, wrappingKey, shares := r.part(0), r.part(1), r.part(2), int(r.number)
		var kcv hsm.KCV
		copy(kcv[:], r.part(3))
		return nil, t.provision(soPIN, pin, wrappingKey, kcv, shares)
	},
	// In these requests, part 0 is the PIN that authenticates the caller, and part 1, if any, is the new PIN.
	reqLogin:       func(t *token, r request) ([][]byte, error) { return nil, t.login(r.part(0)) },
	reqChangePIN:   func(t *token, r request) ([][]byte, error) { return nil, t.changePIN(r.part(0), r.part(1)) },
	reqUnblockPIN:  func(t *token, r request) ([][]byte, error) { return nil, t.unblockPIN(r.part(0), r.part(1)) },
	reqChangeSOPIN: func(t *token, r request) ([][]byte, error) { return nil, t.changeSOPIN(r.part(0), r.part(1)) },

	reqGenerate: func(t *token, r request) ([][]byte, error) {
		return encodeObject(t.generate(r.slot, hsm.KeyType(r.part(0)), r.attributes(1)))
	},
	reqUnwrap: func(t *token, r request) ([][]byte, error) {
		blob, attrs := r.part(0), r.attributes(2)
		attrs.Type = hsm.KeyType(r.part(1))
		return encodeObject(t.unwrap(r.slot, blob, attrs))
	},
	reqList: func(t *token, _ request) ([][]byte, error) {
		objects, listErr := t.listObjects()
		var out [][]byte
		for _, object := range objects {
			fields, err := encodeObject(object, nil)
			if err != nil {
				return nil, err
			}
			out = append(out, fields...)
		}
		return out, listErr
	},
	reqDelete: func(t *token, r request) ([][]byte, error) { return nil, t.remove(r.slot) },
}

// cryptoHandlers holds the handlers for cryptographic operations, each of which returns one byte string.
// Part 0 is the operation's input. For reqSeal and reqUnseal (AES-GCM), part 1 is the additional data.
var cryptoHandlers = map[byte]func(*token, request) ([]byte, error){
	reqWrap: keyHandler("wrap", func(s *session, h keyHandle, _ request) ([]byte, error) { return s.wrap(h) }),
	reqSign: keyHandler("sign", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.sign("sign", h, r.part(0), hsm.SignOptions{Scheme: hsm.Scheme(r.part(1)), Hash: crypto.Hash(r.number)})
	}),
	reqDecrypt: keyHandler("decrypt", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.decrypt(h, r.part(0),
			hsm.DecryptOptions{Scheme: hsm.Scheme(r.part(1)), Hash: crypto.Hash(r.number), Label: r.part(2)})
	}),
	reqECDH: keyHandler("ECDH", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.ecdh(h, r.part(0))
	}),
	reqSeal: keyHandler("seal", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.seal(h, r.part(0), r.part(1))
	}),
	reqUnseal: keyHandler("open", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.unseal(h, r.part(0), r.part(1))
	}),
	reqCMAC: keyHandler("CMAC", func(s *session, h keyHandle, r request) ([]byte, error) {
		return s.cmac(h, r.part(0))
	}),
	reqRandom: func(t *token, r request) ([]byte, error) { return t.random(int(r.number)) },
}

// keyHandler returns a handler that calls do with the key in the request's slot.
func keyHandler(op string,
	do func(*session, keyHandle, request) ([]byte, error)) func(*token, request) ([]byte, error) {
	return func(t *token, r request) ([]byte, error) {
		return t.withKey(op, r.slot, func(s *session, h keyHandle) ([]byte, error) { return do(s, h, r) })
	}
}

// attributes returns a key's label from the part at index, and its tag from the next part. It copies them,
// because the request's frame will be wiped.
func (r request) attributes(index int) hsm.Attributes {
	return hsm.Attributes{Label: string(r.part(index)), Tag: append([]byte(nil), r.part(index+1)...)}
}

// objectParts is the number of parts that encode one object: slot, type, public key, label, tag and ID.
const objectParts = 6

// encodeObject converts a method's results to the parts of a response.
func encodeObject(o hsm.Object, err error) ([][]byte, error) {
	if err != nil {
		return nil, err
	}
	var public []byte
	if o.Public != nil {
		if public, err = keytype.MarshalPublic(o.Public); err != nil {
			return nil, err
		}
	}
	// service.handle wipes these parts. Copy the tag and the ID, which the key cache still refers to.
	return [][]byte{
		binary.BigEndian.AppendUint32(nil, uint32(o.Slot)), []byte(o.Type), public, []byte(o.Label),
		append([]byte(nil), o.Tag...), append([]byte(nil), o.ID...),
	}, nil
}

// decodeObjects decodes a sequence of objects that encodeObject has encoded. It runs in the parent process.
func decodeObjects(parts [][]byte) ([]hsm.Object, error) {
	if len(parts)%objectParts != 0 {
		return nil, fmt.Errorf("internal error: invalid object list: the last object has only %d fields",
			len(parts)%objectParts)
	}
	objects := make([]hsm.Object, 0, len(parts)/objectParts)
	for ; len(parts) > 0; parts = parts[objectParts:] {
		slot, keyType, public, label, tag, id := parts[0], parts[1], parts[2], parts[3], parts[4], parts[5]
		if len(slot) != 4 {
			return nil, fmt.Errorf("internal error: invalid object list: a slot number has %d bytes, expected 4",
				len(slot))
		}
		o := hsm.Object{
			Slot: hsm.Slot(binary.BigEndian.Uint32(slot)), Type: hsm.KeyType(keyType),
			Attributes: hsm.Attributes{Label: string(label), Tag: append([]byte(nil), tag...)},
			ID:         append([]byte(nil), id...),
		}
		if len(public) > 0 && !isDisabled(o.Type) { // FIPS mode may disable the type in this process
			var err error
			if o.Public, err = keytype.ParsePublic(public); err != nil {
				return nil, err
			}
		}
		objects = append(objects, o)
	}
	return objects, nil
}
