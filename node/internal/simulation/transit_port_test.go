package simulation_test

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"path"
	"regexp"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// loginRoute stands for a login, which only the Transit port has.
const loginRoute = "login"

type transitAnswer struct {
	Errors []string
	Auth   struct {
		Token string `json:"client_token"`
	}
	Data struct {
		transitResult
		Results []transitResult `json:"batch_results"`
	}
}

type transitResult struct {
	Signature, Error string
	Plaintext        []byte
}

// postUse is post for a use of a key. The token sends it as a batch of two items, which inherit the fields.
func (w *world) postUse(c caller, endpoint, format string, args ...any) (transitAnswer, error) {
	if w.resultsAtPort = 1; c.person != byToken {
		return w.post(c, endpoint, format, args...)
	}
	got, err := w.post(c, endpoint, `{"batch_input":[{},{}],`+format[1:], args...)
	good := those(got.Data.Results, func(r transitResult) bool { return r.Error == "" })
	if w.resultsAtPort = len(good); len(good) > 0 {
		got.Data.transitResult, err = good[len(good)-1], nil
	} else if len(got.Data.Results) > 0 {
		err = &api.Error{Code: codeOfStatus[http.StatusBadRequest], Message: got.Data.Results[0].Error}
	}
	return got, err
}

// onceAtPort is once for a token or a login. It translates between the API and Transit, so that the checks of rules,
// limits and sinks are the same for all callers.
func (w *world) onceAtPort(c caller, route string, request, answer any) error {
	encode := base64.StdEncoding.EncodeToString
	switch route {
	case loginRoute:
		got, err := w.post(c, "auth/jwt/login", `{"role":%q,"jwt":%q}`, c.Name, request)
		*answer.(*string) = got.Auth.Token
		return err
	case api.KeyCreate:
		name := request.(api.KeyCreateRequest).Name
		vaultType := map[bool]string{true: "aes256-gcm96", false: "ecdsa-p256"}[isAES(name)]
		_, err := w.post(c, "transit/keys/"+path.Base(name), `{"type":%q}`, vaultType)
		if refusal, ok := err.(*api.Error); err != nil && (!ok || w.meansTryAgain(refusal)) {
			return &client.OutcomeUnknownError{Err: err}
		}
		return err
	case api.KeySign:
		q := request.(api.SignRequest)
		name, number, _ := strings.Cut(path.Base(q.Key), "@")
		const body = `{"input":%q,"prehashed":true,"key_version":%s}`
		got, err := w.postUse(c, "transit/sign/"+name, body, encode(q.Inputs[0]), number)
		signature, _ := base64.StdEncoding.DecodeString(strings.TrimPrefix(got.Data.Signature, "vault:v"+number+":"))
		answer.(*api.SignResponse).Signatures = [][]byte{signature}
		return err
	case api.KeyDecrypt:
		q := request.(api.DecryptRequest)
		name, number, _ := strings.Cut(path.Base(q.Key), "@")
		got, err := w.postUse(c, "transit/decrypt/"+name, `{"ciphertext":"vault:v%s:%s"}`, number, encode(q.Ciphertext))
		answer.(*api.DecryptResponse).Plaintext = got.Data.Plaintext
		return err
	}
	_, err := w.post(c, "auth/token/renew-self", "{}") // for api.WhoAmI. It must extend nothing
	return err
}

var (
	awaitedCeremony = regexp.MustCompile(`nodectl approve ([0-9a-f]+)`)
	endedSession    = regexp.MustCompile(`client was removed|restored or recovered|was shortened`)
	codeOfStatus    = map[int]api.Code{
		400: api.CodeWrongState, 403: api.CodeForbidden, 429: api.CodeLimited,
		503: api.CodeUnavailable, 504: api.CodeTimeout,
	}
)

func (w *world) post(c caller, endpoint, format string, args ...any) (got transitAnswer, err error) {
	body := strings.NewReader(fmt.Sprintf(format, args...))
	request, err := http.NewRequest(http.MethodPost, c.at.TransitURL()+"/v1/"+endpoint, body)
	must(err)
	request.Close = true // the node may be killed before the next request
	request.Header.Set("X-Vault-Token", map[*person]string{byToken: theToken, byLogin: w.session.token}[c.person])
	response, err := w.web.Do(request)
	if err != nil {
		return got, err
	}
	defer response.Body.Close()
	if err := json.NewDecoder(response.Body).Decode(&got); err != nil || response.StatusCode == http.StatusOK {
		return got, err
	}
	refusal := &api.Error{Code: cmp.Or(codeOfStatus[response.StatusCode], api.CodeDevice), Message: strings.Join(got.Errors, "")}
	if id := awaitedCeremony.FindStringSubmatch(refusal.Message); id != nil && refusal.Code == api.CodeForbidden {
		refusal.Code, refusal.Pending = api.CodeUnapproved, &api.Pending{Ceremony: id[1]}
	} else if endedSession.MatchString(refusal.Message) && refusal.Code == api.CodeForbidden {
		refusal.Code = api.CodeExpired
	}
	return got, refusal
}
