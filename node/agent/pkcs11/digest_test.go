package pkcs11

import (
	"bytes"
	"crypto/fips140"
	"os"
	"os/exec"
	"testing"
)

func TestDigests(t *testing.T) {
	t.Parallel()
	for _, offered := range []byte{0, maxProtocolVersion} {
		c, session := connect(t, serverOf(t, Config{Custodian: newFake(t)}), offered)
		call := func(number uint32, want returnValue, values func(*encoder)) []byte {
			t.Helper()
			d, got := c.try(number, calls[number].request, func(e *encoder) { e.uint64(session); values(e) })
			if got != want {
				t.Fatalf("%s: %v, want %v", calls[number].name, got, want)
			}
			return d.data()
		}
		call(37, ckrMechanismInvalid, func(e *encoder) { c.mechanismOf(e, ckmECDSASHA256, nil) })
		for kind, h := range hashes {
			begin, room := func(e *encoder) { c.mechanismOf(e, kind, nil) }, func(e *encoder) { e.uint32(64) }
			call(37, ckrOK, begin)
			call(37, ckrOperationActive, begin)
			var whole []byte
			for _, size := range []int{0, h.hash.Size() - 1, h.hash.Size()} { // only the last buffer is large enough
				whole = call(38, ckrOK, func(e *encoder) { e.given([]byte("abc")); e.uint32(uint32(size)) })
			}
			call(37, ckrOK, begin)
			for _, part := range []string{"a", "", "bc"} {
				call(39, ckrOK, func(e *encoder) { e.given([]byte(part)) })
			}
			want := h.hash.New()
			want.Write([]byte("abc"))
			if parts := call(41, ckrOK, room); !bytes.Equal(whole, want.Sum(nil)) || !bytes.Equal(parts, whole) {
				t.Errorf("%v: %x, and in parts %x", h.hash, whole, parts)
			}
			call(37, ckrOK, begin)
			call(37, ckrOK, func(e *encoder) { e.uint32(uint32(noMechanism)) })
			call(37, ckrOK, begin)
			call(67, ckrOK, func(e *encoder) { e.uint64(ckfDigest) })
			call(41, ckrOperationNotInitialized, room)
		}
	}
}

func TestUnsupportedCallsAreReportedByName(t *testing.T) {
	t.Parallel()
	var name string
	report := func(operation, _ string, _ error) { name = operation }
	c, _ := connect(t, serverOf(t, Config{Custodian: newFake(t), Report: report}), maxProtocolVersion)
	for number := uint32(1); number <= callDeriveKey2+1; number++ {
		name = ""
		if c.try(number, "?", nil); name == "" || (name == "unknown") != (number > callDeriveKey2) {
			t.Errorf("call %d is reported as %q", number, name)
		}
	}
}

// In this mode, computing a SHA-1 digest would panic.
func TestFIPSOnlyRefusesSHA1(t *testing.T) {
	if !fips140.Enforced() {
		child := exec.Command(os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), "GODEBUG=fips140=only")
		if out, err := child.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		return
	}
	c, session := connect(t, serverOf(t, Config{Custodian: newFake(t)}), maxProtocolVersion)
	const digestInit = 37
	for _, row := range []struct {
		kind mechanismType
		want returnValue
	}{{ckmSHA1, ckrMechanismInvalid}, {ckmSHA256, ckrOK}} {
		begin := func(e *encoder) { e.uint64(session); c.mechanismOf(e, row.kind, nil) }
		if _, got := c.try(digestInit, calls[digestInit].request, begin); got != row.want {
			t.Errorf("mechanism %#x: %v, want %v", row.kind, got, row.want)
		}
	}
}
