//go:build unix

package pkcs11

import (
	"syscall"
	"testing"
)

// The limit is that of the process, so this test is not parallel.
func TestCertificatesOutlastALackOfDescriptors(t *testing.T) {
	custodian, folder := newFake(t), t.TempDir()
	certifyInto(t, folder, "first", custodian.key)
	server := serverOf(t, Config{Custodian: custodian, Certificates: folder})
	before := server.Certificates()
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Max: limit.Max}); err != nil {
		t.Fatal(err)
	}
	during := server.Certificates()
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		t.Fatal(err)
	}
	certifyInto(t, folder, "second", custodian.key)
	if after := server.Certificates(); len(before) != 1 || len(during) != 1 || len(after) != 2 {
		t.Errorf("%d certificates before, %d during and %d after it, want 1, 1 and 2", len(before), len(during), len(after))
	}
}
