package transit

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A valueDecoder converts a value from a JSON body, a query or a form, in any notation that Vault accepts. It returns
// nil for a value that means "not set". Its errors never quote the value, which may be a secret.
type valueDecoder func(raw any) (any, error)

// scalarText converts a string, number or boolean to a string. It returns false for any other type.
func scalarText(raw any) (string, bool) {
	switch v := raw.(type) {
	case string:
		return v, true
	case json.Number:
		return v.String(), true
	case bool:
		if v {
			return "1", true
		}
		return "0", true
	}
	return "", false
}

func asText(raw any) (any, error) {
	text, ok := scalarText(raw)
	if !ok {
		return nil, errors.New("must be a string")
	}
	return text, nil
}

// asOneOf returns a decoder that accepts the given strings, and treats the empty string as not set.
func asOneOf(texts ...string) valueDecoder {
	return func(raw any) (any, error) {
		text, ok := scalarText(raw)
		if ok && text == "" {
			return nil, nil
		}
		if !slices.Contains(texts, text) {
			return nil, fmt.Errorf("must be %s", strings.Join(texts, " or "))
		}
		return text, nil
	}
}

// orOff extends decoder to accept false and 0, which clients send to turn off an option of any type. They are treated
// as not set, unless decoder itself converts them to its zero value. For example, orOff(asText) treats 0 as not set
// instead of returning "0", whereas orOff(asPeriod) returns a period of zero, which disables automatic rotation.
func orOff(decoder valueDecoder) valueDecoder {
	return func(raw any) (any, error) {
		value, err := decoder(raw)
		text, _ := scalarText(raw)
		meansOff := text == "0" || text == "false"
		decodedAsZero := err == nil && isZero(value)
		if meansOff && !decodedAsZero {
			return nil, nil
		}
		return value, err
	}
}

// asData decodes base64 to a []byte.
func asData(raw any) (any, error) {
	text, ok := scalarText(raw)
	if !ok {
		return nil, errors.New("must be a string")
	}
	content, err := base64.StdEncoding.DecodeString(text)
	if err != nil {
		return nil, fmt.Errorf("must be base64: %v", err)
	}
	return content, nil
}

// asNumber decodes an int, which may be negative or have a base prefix such as 0x. It refuses a number such as
// 010, which Vault reads as octal.
func asNumber(raw any) (any, error) {
	if raw == "" {
		return nil, nil
	}
	text, _ := scalarText(raw)
	decimal, decimalErr := strconv.Atoi(text)
	prefixed, prefixedErr := strconv.ParseInt(text, 0, 0)
	switch {
	case decimalErr != nil && prefixedErr != nil:
		return nil, errors.New("must be a whole number")
	case decimalErr != nil:
		return int(prefixed), nil
	case prefixedErr == nil && int(prefixed) != decimal:
		return nil, errors.New("must not have a leading zero, with which Vault would read it as octal")
	}
	return decimal, nil
}

// asCount decodes a non-negative int that is small enough to be a version number.
func asCount(raw any) (any, error) {
	value, err := asNumber(raw)
	if number, _ := value.(int); number < 0 || number > math.MaxInt32 {
		return nil, fmt.Errorf("must be between 0 and %d", math.MaxInt32)
	}
	return value, err
}

func asFlag(raw any) (any, error) {
	if raw == "" {
		return false, nil
	}
	text, _ := scalarText(raw)
	flag, err := strconv.ParseBool(text)
	if err != nil {
		return nil, errors.New("must be true or false")
	}
	return flag, nil
}

// asDuration decodes a number of seconds, or a string such as "90m" or "2d", to a time.Duration in whole seconds.
func asDuration(raw any) (any, error) {
	if raw == "" {
		return nil, nil
	}
	text, _ := scalarText(raw)
	_, isFlag := raw.(bool) // true and false become "1" and "0", but are not durations

	// time.ParseDuration accepts neither plain seconds nor days.
	digits, unit := text, time.Second
	if days, ok := strings.CutSuffix(text, "d"); ok {
		digits, unit = days, 24*time.Hour
	}
	count, err := strconv.ParseInt(digits, 10, 64)
	inRange := count >= 0 && count <= int64(math.MaxInt64/unit)
	if !isFlag && err == nil && inRange {
		return time.Duration(count) * unit, nil
	}

	duration, err := time.ParseDuration(text)
	if isFlag || err != nil || duration < 0 {
		return nil, errors.New("must be a number of seconds, or a duration such as 90m")
	}
	return duration.Truncate(time.Second), nil
}

// asList decodes a list or a comma-separated string to a []string. It trims the elements and drops empty ones.
func asList(raw any) (any, error) {
	texts := []string{}
	members, isList := raw.([]any)
	if text, ok := scalarText(raw); ok {
		for member := range strings.SplitSeq(text, ",") {
			members = append(members, member)
		}
	} else if !isList {
		return nil, errors.New("must be a list of strings")
	}
	for _, member := range members {
		text, ok := scalarText(member)
		if !ok {
			return nil, errors.New("must be a list of strings")
		}
		if text = strings.TrimSpace(text); text != "" {
			texts = append(texts, text)
		}
	}
	return texts, nil
}

// asObject accepts a map[string]any and leaves its values undecoded. A [fieldTable] can decode them.
func asObject(raw any) (any, error) {
	if object, ok := raw.(map[string]any); ok {
		return object, nil
	}
	return nil, errors.New("must be an object")
}

// asItems accepts batch_input as a []any and checks its length. [request.decodeItems] decodes the elements later.
func asItems(raw any) (any, error) {
	items, ok := raw.([]any)
	switch {
	case !ok:
		return nil, errors.New("must be a list of objects")
	case len(items) == 0:
		return nil, errors.New("missing batch input to process")
	case len(items) > maxBatch:
		return nil, fmt.Errorf("must have 1 to %d items, not %d: send several requests", maxBatch, len(items))
	}
	return items, nil
}

// asPeriod decodes a key's rotation period. Zero disables automatic rotation.
func asPeriod(raw any) (any, error) {
	value, err := asDuration(raw)
	if period, _ := value.(time.Duration); period != 0 && period < time.Hour {
		return nil, errors.New("must be 0, or at least an hour")
	}
	return value, err
}
