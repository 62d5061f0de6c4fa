package clients

import (
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// OpenDNSSEC's signer and enforcer use keys through the library of this program.
func TestOpenDNSSEC(t *testing.T) {
	dir := shortDir(t)
	s := serveToken(t, filepath.Join(dir, "agent"))
	t.Setenv("P11_KIT_SERVER_ADDRESS", "unix:path="+s.socket)
	write(t, dir, "conf.xml", `<Configuration><RepositoryList><Repository name="cluster">
<Module>`+clientModule(t, "")+`</Module><TokenLabel>keycustodian</TokenLabel><PIN>0000</PIN>
</Repository></RepositoryList></Configuration>`)
	hsmutil := func(arguments ...string) string {
		t.Helper()
		return run(t, dir, os.Environ(), "ods-hsmutil", append([]string{"-c", "conf.xml"}, arguments...)...)
	}
	hsmutil("generate", "cluster", "rsa", "2048")
	hsmutil("generate", "cluster", "ecdsa", "256")

	s.restart()
	list := hsmutil("list", "cluster")
	for kind, algorithm := range map[string]string{"RSA/2048": "8", "ECDSA/256": "13"} {
		found := regexp.MustCompile(`(?m)^cluster +([0-9a-f]{32}) +` + kind).FindStringSubmatch(list)
		if found == nil {
			t.Fatalf("there is no %s key:\n%s", kind, list)
		}
		key, err := s.custodian.Key(t.Context(), "id-"+found[1])
		if err != nil {
			t.Fatal(err)
		}
		public, err := x509.ParsePKIXPublicKey(key.Versions[0].Public)
		if err != nil {
			t.Fatal(err)
		}
		var want []byte // in the form of DNSKEY records
		switch public := public.(type) {
		case *rsa.PublicKey:
			want = append([]byte{3, 1, 0, 1}, public.N.Bytes()...)
		case *ecdsa.PublicKey:
			if want, err = public.Bytes(); err != nil {
				t.Fatal(err)
			}
			want = want[1:]
		}
		if record := hsmutil("dnskey", found[1], "example", "257", algorithm); !strings.Contains(record, base64.StdEncoding.EncodeToString(want)) {
			t.Errorf("%s: the record has another key: %s", kind, record)
		}
	}

	// The program's exit code is the number of missing features, such as DSA and RSA keys of
	// 512 bits.
	test := exec.CommandContext(t.Context(), "ods-hsmutil", "-c", "conf.xml", "test", "cluster")
	test.Dir = dir
	out, _ := test.CombinedOutput()
	for want, count := range map[string]int{
		"Signing (RSA/SHA256) with key... OK": 2, "Signing (RSA/SHA512) with key... OK": 2,
		"Curve P-256 key... OK": 1, "Curve P-384 key... OK": 1, "random data... OK": 1,
	} {
		if strings.Count(string(out), want) != count {
			t.Errorf("want %d times %q:\n%s", count, want, out)
		}
	}
}
