// This file handles the protocol of providers. Copy it next to yours; it needs only the standard library.

package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"syscall"
)

const maxLine, maxValues, maxLevels = 16 << 20, 200000, 128

// An Object is a JSON object. Numbers in it are json.Number.
type Object = map[string]any

// An Undo is the call that undoes an action.
type Undo struct {
	Action string `json:"action"`
	Attrs  Object `json:"attrs"`
}

// An Action returns its outputs, and its undo or nil. Values of type any inside another type must be returned as Typed(value).
type Action func(attrs Object) (Object, *Undo, error)

// A Failure is an error with a code of the protocol. Other errors get the code execute_failed or configure_failed.
type Failure struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Undo    *Undo  `json:"x_undo,omitempty"`
}

func (f Failure) Error() string { return f.Message }

// Typed returns a value with its type.
func Typed(value any) any {
	if value == nil {
		return nil
	}
	return Object{"value": value, "type": typeOf(value)}
}

func typeOf(value any) any {
	switch value := value.(type) {
	case Object:
		fields := Object{}
		for name, item := range value {
			fields[name] = typeOf(item)
		}
		return []any{"object", fields}
	case []any:
		items := []any{}
		for _, item := range value {
			items = append(items, typeOf(item))
		}
		return []any{"tuple", items}
	case string:
		return "string"
	case bool:
		return "bool"
	case json.Number, int, int64, float64:
		return "number"
	}
	return "dynamic"
}

// Run answers requests until the input ends. With the argument "schema", it only prints the schema.
// What the provider or its child programs print is logged, and their standard input is empty.
func Run(schema string, configure func(config Object) error, actions map[string]Action) {
	if len(os.Args) > 1 && os.Args[1] == "schema" {
		fmt.Println(schema)
		return
	}
	p := provider{schema: schema, configure: configure, actions: actions}
	requests, answers, err := takePipes()
	if err = errors.Join(err, json.Unmarshal([]byte(schema), &p.declared)); err != nil {
		fmt.Fprintln(os.Stderr, "cannot start:", err)
		os.Exit(1)
	}
	for in := json.NewDecoder(requests); ; {
		var request struct {
			ID, Params json.RawMessage
			Method     string
		}
		if err := in.Decode(&request); err != nil {
			return // the host has gone
		}
		if request.ID != nil {
			result, err := p.result(request.Method, request.Params)
			if _, err := answers.Write(encode(request.ID, result, err)); err != nil || request.Method == "shutdown" {
				return
			}
		}
	}
}

// takePipes moves the protocol to descriptors that child programs don't inherit.
func takePipes() (requests, answers *os.File, err error) {
	nothing, err := os.Open(os.DevNull)
	if err != nil {
		return nil, nil, err
	}
	defer nothing.Close()
	var pipes [2]*os.File
	for standard, replacement := range []int{int(nothing.Fd()), syscall.Stderr} {
		private, err := syscall.Dup(standard)
		if err != nil {
			return nil, nil, err
		}
		syscall.CloseOnExec(private)
		pipes[standard] = os.NewFile(uintptr(private), "protocol")
		// Dup returns the lowest free descriptor. Dup2 is missing on some systems.
		syscall.Close(standard)
		if got, err := syscall.Dup(replacement); got != standard {
			return nil, nil, errors.Join(fmt.Errorf("descriptor %d was taken", standard), err)
		}
	}
	return pipes[0], pipes[1], nil
}

// fits reports whether a line of JSON is within the limits of the host.
func fits(line []byte) bool {
	level, values, quoted := 0, 0, false
	for at := 0; at < len(line) && level <= maxLevels; at++ {
		switch mark := line[at]; {
		case mark == '\\':
			at++
		case mark == '"':
			quoted = !quoted
		case quoted:
		case mark == '[' || mark == '{':
			level, values = level+1, values+1
		case mark == ']' || mark == '}':
			level--
		case mark == ',':
			values++
		}
	}
	return len(line) < maxLine && values <= maxValues && level <= maxLevels
}

// encode returns the line of an answer. A result that can't be sent becomes an error that keeps the undo.
func encode(id json.RawMessage, result Object, err error) []byte {
	answer := Object{"id": id, "result": result}
	if err != nil {
		answer = Object{"id": id, "error": err}
	}
	line, err := json.Marshal(answer)
	if err == nil && !fits(line) {
		err = errors.New("it has more than 16 MiB, 200,000 values or 128 levels")
	}
	if err != nil {
		undo, _ := result["undo"].(*Undo)
		return encode(id, nil, Failure{"internal_error", "the result is not JSON: " + err.Error(), undo})
	}
	return append(line, '\n')
}

type attributes map[string]struct{ Type string }

type provider struct {
	schema    string
	configure func(Object) error
	actions   map[string]Action
	declared  struct {
		Config  attributes
		Actions map[string]struct{ Attrs attributes }
	}
}

func (p *provider) result(method string, raw json.RawMessage) (Object, error) {
	switch method {
	case "describe":
		return Object{"schema": json.RawMessage(p.schema)}, nil
	case "shutdown":
		return Object{}, nil
	case "configure", "execute":
	default:
		return nil, Failure{Code: "unknown_method", Message: "no such method: " + method}
	}
	var params *struct {
		Config, Attrs Object
		Action        string
		Undo          *struct{}
	}
	in := json.NewDecoder(bytes.NewReader(raw))
	in.UseNumber()
	if in.Decode(&params) != nil || params == nil {
		return nil, Failure{Code: "invalid_request", Message: "params are missing or wrong"}
	}
	if method == "configure" {
		return Object{}, withCode("configure_failed", p.configure(p.declared.Config.received(params.Config)))
	}
	action, found := p.actions[params.Action]
	if !found {
		return nil, Failure{Code: "unknown_action", Message: "no such action: " + params.Action}
	}
	outputs, undo, err := action(p.declared.Actions[params.Action].Attrs.received(params.Attrs))
	result := Object{}
	if outputs != nil {
		result["outputs"] = outputs
	}
	if undo != nil && params.Undo != nil {
		result["undo"] = undo
	}
	return result, withCode("execute_failed", err)
}

func withCode(code string, err error) error {
	if err == nil {
		return nil
	}
	failure := Failure{Code: code, Message: err.Error()}
	errors.As(err, &failure)
	return failure
}

var typeWords = regexp.MustCompile(`[\pL\pN_-]+|[][(){}]`)

// received removes the types that are sent with values of type any inside another type.
func (declared attributes) received(values Object) Object {
	for name, value := range values {
		if words := typeWords.FindAllString(declared[name].Type, -1); len(words) > 1 {
			values[name] = readType(&words).plain(value)
		}
	}
	return values
}

// A valueType has parts by field name, by position in a tuple, or one for all items under "".
type valueType struct {
	name  string
	parts map[string]valueType
}

// readType takes one type from the start of words.
func readType(words *[]string) valueType {
	next := func() string {
		word := (*words)[0]
		*words = (*words)[1:]
		return word
	}
	t := valueType{next(), map[string]valueType{}}
	switch t.name {
	case "list", "set", "map", "optional":
		next()
		t.parts[""] = readType(words)
		next()
	case "tuple", "object":
		next()
		for next(); (*words)[0] != "]" && (*words)[0] != "}"; {
			key := fmt.Sprint(len(t.parts))
			if t.name == "object" {
				key = next()
			}
			t.parts[key] = readType(words)
		}
		next()
		next()
	}
	if t.name == "optional" {
		return t.parts[""]
	}
	return t
}

func (t valueType) plain(value any) any {
	part := func(key string) valueType {
		if all, found := t.parts[""]; found {
			return all
		}
		return t.parts[key]
	}
	switch value := value.(type) {
	case Object:
		if inner, found := value["value"]; t.name == "any" && found && len(value) == 2 && value["type"] != nil {
			return inner
		}
		for key, item := range value {
			value[key] = part(key).plain(item)
		}
	case []any:
		for index, item := range value {
			value[index] = part(fmt.Sprint(index)).plain(item)
		}
	}
	return value
}
