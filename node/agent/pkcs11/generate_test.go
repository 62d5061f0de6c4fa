package pkcs11

import (
	"encoding/asn1"
	"errors"
	"regexp"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/keycustodian/keycustodian/node/api"
)

var ecKeys = mechanism{kind: ckmECKeyPairGen, mechanismInfo: mechanisms[ckmECKeyPairGen]}

func p256(t interface{ Fatal(...any) }) attribute {
	curve, err := asn1.Marshal(asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 7})
	if err != nil {
		t.Fatal(err)
	}
	return attribute{ckaECParams, curve}
}

func TestWhatIsNotMade(t *testing.T) {
	curve, kept, id := p256(t), attribute{ckaToken, boolean(true)}, attribute{ckaID, []byte{1}}
	rsaKeys := mechanism{kind: ckmRSAKeyPairGen, mechanismInfo: mechanisms[ckmRSAKeyPairGen]}
	for name, try := range map[string]struct {
		mechanism       mechanism
		public, private template
		want            returnValue
	}{
		"a session's key":         {ecKeys, template{curve}, template{id}, ckrTemplateInconsistent},
		"a key that can be read":  {ecKeys, template{curve}, template{kept, id, {ckaExtractable, boolean(true)}}, ckrTemplateInconsistent},
		"two IDs":                 {ecKeys, template{curve, {ckaID, []byte{2}}}, template{kept, id}, ckrTemplateInconsistent},
		"the ID of another key":   {ecKeys, template{curve}, template{kept, {ckaID, []byte("www@1")}}, ckrAttributeValueInvalid},
		"an ID that is too long":  {ecKeys, template{curve}, template{kept, {ckaID, make([]byte, 80)}}, ckrAttributeValueInvalid},
		"a label that is no text": {ecKeys, template{curve}, template{kept, id, {ckaLabel, []byte("\xFF")}}, ckrAttributeValueInvalid},
		"no curve":                {ecKeys, nil, template{kept, id}, ckrTemplateIncomplete},
		"another curve":           {ecKeys, template{{ckaECParams, []byte{6, 1, 1}}}, template{kept, id}, ckrCurveNotSupported},
		"no size":                 {rsaKeys, nil, template{kept, id}, ckrTemplateIncomplete},
		"a small RSA key":         {rsaKeys, template{{ckaModulusBits, number(uint64(1024))}}, template{kept, id}, ckrAttributeValueInvalid},
		"an RSA key with e of 3": {rsaKeys, template{{ckaModulusBits, number(uint64(2048))}, {ckaPublicExponent, []byte{3}}},
			template{kept, id}, ckrAttributeValueInvalid},
		"a key that wants its PIN": {ecKeys, template{curve}, template{kept, id, {ckaAlwaysAuthenticate, boolean(true)}}, ckrTemplateInconsistent},
	} {
		if request, err := new(Config).newCreateRequest(try.mechanism, try.public, try.private); returnValueOf(err) != try.want {
			t.Errorf("%s: %+v, %v, want %v", name, request, err, try.want)
		}
	}
}

// For any ID and label that a program chooses, the cluster accepts the name. Different IDs
// give different names, and the same ID gives the same name. Without an ID and a label, a name is drawn.
func TestNamesFollowFromIDs(t *testing.T) {
	valid := regexp.MustCompile(`^[a-z0-9][A-Za-z0-9._/-]{0,127}$`)
	curve := p256(t)
	config := Config{Prefix: "dns/"}
	rapid.Check(t, func(t *rapid.T) {
		ids := rapid.SliceOfN(rapid.SliceOfN(rapid.Byte(), 0, 40), 2, 2).Draw(t, "IDs")
		if rapid.Bool().Draw(t, "one ID") {
			ids[1] = ids[0]
		}
		labels := rapid.SliceOfN(rapid.OneOf(rapid.StringN(0, 60, 100), rapid.StringMatching(`[a-zA-Z0-9@._/-]{1,40}`)), 2, 2).Draw(t, "labels")
		var names []string
		for i := range ids {
			request, err := config.newCreateRequest(ecKeys, template{curve},
				template{{ckaToken, boolean(true)}, {ckaID, ids[i]}, {ckaLabel, []byte(labels[i])}})
			if err != nil {
				t.Skip(err)
			}
			if !valid.MatchString(request.Name) || !strings.HasPrefix(request.Name, config.Prefix) {
				t.Fatalf("ID %x and label %q have the name %q", ids[i], labels[i], request.Name)
			}
			names = append(names, request.Name)
		}
		same := string(ids[0]) == string(ids[1]) && (len(ids[0]) > 0 || labels[0] == labels[1] && labels[0] != "")
		if (names[0] == names[1]) != same {
			t.Fatalf("IDs %x with labels %q have the names %q", ids, labels, names)
		}
	})
}

// A key that was made although the request failed is returned at the next try. A key that
// existed before is not.
func TestGenerateAgain(t *testing.T) {
	t.Parallel()
	custodian := newFake(t)
	made := map[string]api.Key{}
	failure := errors.New("the connection broke")
	custodian.create = func(request api.KeyCreateRequest) (api.Key, error) {
		if _, there := made[request.Name]; there {
			return api.Key{}, &api.Error{Code: api.CodeExists, Message: "there is such a key"}
		}
		key := custodian.shown(request.Name)
		key.Labels = request.Labels
		made[request.Name] = key
		custodian.labels = request.Labels
		return key, failure
	}
	c, session := connect(t, serverOf(t, Config{Custodian: custodian}), 1)
	curve := p256(t)
	generate := func() returnValue {
		t.Helper()
		_, value := c.try(59, "uMaAaA", func(e *encoder) {
			e.uint64(session)
			c.mechanismOf(e, ckmECKeyPairGen, nil)
			e.templateOf(curve)
			e.templateOf(attribute{ckaToken, boolean(true)}, attribute{ckaID, []byte{1}})
		})
		return value
	}
	for i, want := range []returnValue{ckrDeviceError, ckrOK, ckrAttributeValueInvalid} {
		if got := generate(); got != want {
			t.Errorf("try %d: %v, want %v", i+1, got, want)
		}
	}
}
