package pkcs11_test

import (
	"encoding/pem"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/agent/pkcs11"
	"github.com/keycustodian/keycustodian/node/api"
)

// objects returns the objects that pkcs11-tool lists, each as its label and ID.
func (r *rig) objects() []string {
	r.Helper()
	var objects []string
	for _, object := range strings.Split(r.tool("--list-objects"), " Object; ")[1:] {
		var label, id string
		for line := range strings.Lines(object) {
			name, value, _ := strings.Cut(strings.TrimSpace(line), ":")
			switch name {
			case "label":
				label = strings.TrimSpace(value)
			case "ID":
				id = strings.TrimSpace(value)
			}
		}
		objects = append(objects, label+" "+id)
	}
	slices.Sort(objects)
	return slices.Compact(objects)
}

// After a rotation each version keeps its ID, and the newest version has the key's name as
// label.
func TestRotation(t *testing.T) {
	testtier.Programs(t, "pkcs11-tool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	r := begin(t, pkcs11.Config{})
	r.create(api.KeyCreateRequest{Name: "www", Type: "ecdsa-p256"})
	r.create(api.KeyCreateRequest{Name: "old", Type: "ecdsa-p256", Labels: map[string]string{"pkcs11.id": "beef", "pkcs11.label": "of old"}})
	r.tool("--keypairgen", "--key-type", "EC:prime256v1", "--id", "01", "--label", "mine")
	for _, name := range []string{"www", "id-01"} {
		if _, err := r.custodian.RotateKey(t.Context(), name); err != nil {
			t.Fatal(err)
		}
	}
	want := []string{"id-01 " + hexID("id-01@2"), "mine 01", "of old beef", "www " + hexID("www@2"), "www@1 " + hexID("www@1")}
	if got := r.objects(); !slices.Equal(got, want) {
		t.Errorf("objects:\n%q, want\n%q", got, want)
	}
}

// Certificates are read as people save them, and files that cannot be read are reported.
func TestCertificateFiles(t *testing.T) {
	testtier.Programs(t, "p11tool")
	testtier.Files(t, modulePattern)
	t.Parallel()
	folder := t.TempDir()
	r := begin(t, pkcs11.Config{Certificates: folder})
	save := func(name, content string) {
		t.Helper()
		if err := os.WriteFile(filepath.Join(folder, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	certificates := map[string]string{}
	for _, name := range []string{"bom", "der", "first", "second", "utf16", "crlf"} {
		certificates[name] = r.certify(r.create(api.KeyCreateRequest{Name: name, Type: "ecdsa-p256"}))
	}
	block, _ := pem.Decode([]byte(certificates["der"]))
	save("der.cer", string(block.Bytes))
	save("bom.pem", "\uFEFF"+certificates["bom"])
	save("crlf.crt", strings.ReplaceAll(certificates["crlf"], "\n", "\r\n"))
	save("both.pem", "Bag Attributes\n"+certificates["first"]+"\n"+certificates["second"]+certificates["first"])
	wide := "\xFF\xFE"
	for _, unit := range utf16.Encode([]rune(certificates["utf16"])) {
		wide += string([]byte{byte(unit), byte(unit >> 8)})
	}
	save("utf16.pem", wide)
	save("broken.pem", strings.Replace(certificates["der"], "MII", "MIX", 1))
	save("notes.txt", "no certificate")
	if err := os.Mkdir(filepath.Join(folder, "old"), 0o700); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		list := r.run("p11tool", "--provider", module, "--list-all-certs", "pkcs11:token=keycustodian")
		for name := range certificates {
			if strings.Count(list, "object="+name+";type=cert") != 1 {
				t.Errorf("the certificate of %s is not listed exactly once:\n%s", name, list)
			}
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var unreadable []string
	for _, line := range r.reported {
		if file, ok := strings.CutPrefix(line, "certificates "); ok {
			unreadable = append(unreadable, filepath.Base(file))
		}
	}
	slices.Sort(unreadable)
	if want := []string{"broken.pem", "notes.txt"}; !slices.Equal(unreadable, want) {
		t.Errorf("reported as unreadable: %v, want each of %v once", unreadable, want)
	}
}
