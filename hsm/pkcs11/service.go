//go:build pkcs11

package pkcs11

import (
	"crypto"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"runtime"
	"sync"

	"github.com/miekg/pkcs11"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/helper"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// This file runs in the helper process. It dispatches the requests of the parent's Device (see frame.go)
// to the methods of token.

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
}

// tokenSummary is the response to reqOpen.
type tokenSummary struct {
	Serial       string
	Weakness     string
	Capabilities hsm.Capabilities
	PINs         pinLimits
}

// exclusiveRequests is the set of requests that must not overlap with any other, such as those that
// reinitialise the module, log in or out, or wipe the token.
var exclusiveRequests = map[byte]bool{
	reqOpen: true, reqTokens: true, reqClose: true, reqTrial: true, reqInit: true, reqReset: true, reqProvision: true,
	reqLogin: true, reqChangePIN: true, reqUnblockPIN: true, reqChangeSOPIN: true,
}

// handle executes the request in frame and returns the response frame, or nil if the request is malformed.
// The parts of the result may be secret, so it wipes them after copying them into the response.
func (s *service) handle(frame []byte) []byte {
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
	return nil, fmt.Errorf("pkcs11: unknown request %q", r.kind)
}

// open initialises the module and opens the token.
func (s *service) open(options []byte) ([][]byte, error) {
	var o Options
	if err := json.Unmarshal(options, &o); err != nil {
		return nil, err
	}
	if err := s.resetModule(o.Module); err != nil {
		return nil, err
	}
	t, err := openToken(s.module, o)
	if err != nil {
		return nil, err
	}
	s.token = t
	return asJSON(tokenSummary{t.serial, t.weakness(), t.capabilities(), t.pins}, nil)
}

// resetModule discards the open token and reinitialises the module. It loads the module from path unless
// one is already loaded.
func (s *service) resetModule(path string) error {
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
	reqInit: func(t *token, r request) ([][]byte, error) {
		return nil, t.initialise(r.part(0), r.part(1), string(r.part(2)), int(r.number))
	},
	reqReset: func(t *token, r request) ([][]byte, error) { return nil, t.reset(string(r.part(0)), int(r.number)) },
	reqProvision: func(t *token, r request) ([][]byte, error) {
		var kcv hsm.KCV
		copy(kcv[:], r.part(3))
		return nil, t.provision(r.part(0), r.part(1), r.part(2), kcv, int(r.number))
	},
	reqLogin:       func(t *token, r request) ([][]byte, error) { return nil, t.login(r.part(0)) },
	reqChangePIN:   func(t *token, r request) ([][]byte, error) { return nil, t.changePIN(r.part(0), r.part(1)) },
	reqUnblockPIN:  func(t *token, r request) ([][]byte, error) { return nil, t.unblockPIN(r.part(0), r.part(1)) },
	reqChangeSOPIN: func(t *token, r request) ([][]byte, error) { return nil, t.changeSOPIN(r.part(0), r.part(1)) },
	reqGenerate: func(t *token, r request) ([][]byte, error) {
		return encodeObject(t.generate(r.slot, hsm.KeyType(r.part(0)), r.attributes(1)))
	},
	reqUnwrap: func(t *token, r request) ([][]byte, error) {
		a := r.attributes(2)
		a.Type = hsm.KeyType(r.part(1))
		return encodeObject(t.unwrap(r.slot, r.part(0), a))
	},
	reqList: func(t *token, _ request) ([][]byte, error) {
		objects, err := t.listObjects()
		var out [][]byte
		for _, object := range objects {
			fields, err := encodeObject(object, nil)
			if err != nil {
				return nil, err
			}
			out = append(out, fields...)
		}
		return out, err
	},
	reqDelete: func(t *token, r request) ([][]byte, error) { return nil, t.remove(r.slot) },
}

// cryptoHandlers holds the handlers for cryptographic operations, each of which returns one byte string.
var cryptoHandlers = map[byte]func(*token, request) ([]byte, error){
	reqWrap: func(t *token, r request) ([]byte, error) { return t.wrap(r.slot) },
	reqSign: func(t *token, r request) ([]byte, error) {
		return t.signWithSlot(r.slot, r.part(0),
			hsm.SignOptions{Scheme: hsm.Scheme(r.part(1)), Hash: crypto.Hash(r.number)})
	},
	reqDecrypt: func(t *token, r request) ([]byte, error) {
		return t.decrypt(r.slot, r.part(0),
			hsm.DecryptOptions{Scheme: hsm.Scheme(r.part(1)), Hash: crypto.Hash(r.number), Label: r.part(2)})
	},
	reqECDH:   func(t *token, r request) ([]byte, error) { return t.ecdh(r.slot, r.part(0)) },
	reqSeal:   func(t *token, r request) ([]byte, error) { return t.seal(r.slot, r.part(0), r.part(1)) },
	reqUnseal: func(t *token, r request) ([]byte, error) { return t.unseal(r.slot, r.part(0), r.part(1)) },
	reqCMAC:   func(t *token, r request) ([]byte, error) { return t.cmac(r.slot, r.part(0)) },
	reqRandom: func(t *token, r request) ([]byte, error) { return t.random(int(r.number)) },
}

// attributes returns the label in part at and the tag in the next part. It copies them, because the
// request's frame will be wiped.
func (r request) attributes(at int) hsm.Attributes {
	return hsm.Attributes{Label: string(r.part(at)), Tag: append([]byte(nil), r.part(at+1)...)}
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
		return nil, fmt.Errorf("an object of %d fields", len(parts)%objectParts)
	}
	objects := make([]hsm.Object, 0, len(parts)/objectParts)
	for ; len(parts) > 0; parts = parts[objectParts:] {
		if len(parts[0]) != 4 {
			return nil, fmt.Errorf("a slot of %d bytes", len(parts[0]))
		}
		o := hsm.Object{
			Slot: hsm.Slot(binary.BigEndian.Uint32(parts[0])), Type: hsm.KeyType(parts[1]),
			Attributes: hsm.Attributes{Label: string(parts[3]), Tag: append([]byte(nil), parts[4]...)},
			ID:         append([]byte(nil), parts[5]...),
		}
		if len(parts[2]) > 0 && !isDisabled(o.Type) {
			var err error
			if o.Public, err = keytype.ParsePublic(parts[2]); err != nil {
				return nil, err
			}
		}
		objects = append(objects, o)
	}
	return objects, nil
}
