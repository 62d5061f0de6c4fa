package devcmd

import "testing"

// All paths in the settings of a node follow the folder, and others stay.
func TestMoveSettings(t *testing.T) {
	const from, to = "/a/old one", "/b/new&one"
	values := map[string]string{}
	want := map[string]string{}
	for name, c := range map[string][2]string{
		"dir":         {from + "/node-1/data", to + "/node-1/data"},
		"seal-source": {"file:" + from + "/seal/1", "file:" + to + "/seal/1"},
		"device":      {"soft:/a/old%20one/node-1/device?pin-source=file:/a/old%20one/pin", "soft:/b/new%26one/node-1/device?pin-source=file:/b/new%26one/pin"},
		"scratch": {"pkcs11:serial=1?module-path=/usr/lib/m.so&pin-source=file:/a/old%20one/softhsm/pin",
			"pkcs11:serial=1?module-path=/usr/lib/m.so&pin-source=file:/b/new%26one/softhsm/pin"},
		"socket":  {"/a/old one else/socket", "/a/old one else/socket"},
		"listen":  {"127.0.0.1:7400", "127.0.0.1:7400"},
		"api-key": {"/etc/api.pem", "/etc/api.pem"},
	} {
		values[name], want[name] = c[0], c[1]
	}
	moveSettings(values, from, to)
	for name := range want {
		if values[name] != want[name] {
			t.Errorf("%s: %s, want %s", name, values[name], want[name])
		}
	}
}
