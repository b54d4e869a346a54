// Command strict implements both ends of Orchard's provider protocol with strict decoders.
//
//	strict [schema]                      a provider that ends at the first line Orchard would not have written
//	strict host PROGRAM CONFIG ACTION ATTRS   a host that ends at the first answer Orchard would not have taken
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
)

type raw = map[string]json.RawMessage

type undoRequest struct {
	Requested bool `json:"requested,omitempty"`
}

type request struct {
	ID     int64  `json:"id"`
	Method string `json:"method"`
	Params any    `json:"params"`
}

type configure struct {
	Config raw `json:"config,omitempty"`
}

type execute struct {
	Action string       `json:"action"`
	Attrs  raw          `json:"attrs"`
	Undo   *undoRequest `json:"undo,omitempty"`
}

type call struct {
	Action string `json:"action"`
	Attrs  raw    `json:"attrs"`
}

type failure struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Detail  string `json:"detail,omitempty"`
}

type attribute struct {
	Type     string          `json:"type"`
	Required bool            `json:"required"`
	Default  json.RawMessage `json:"default"`
}

type schema struct {
	Name, Version, Protocol string
	Config                  map[string]attribute
	Actions                 map[string]struct {
		Attrs   map[string]attribute
		Outputs *attribute
	}
}

func fail(format string, values ...any) {
	fmt.Fprintf(os.Stderr, format+"\n", values...)
	os.Exit(1)
}

// decode reads one value and rejects unknown members.
func decode(text []byte, into any) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(into); err != nil {
		fail("%v in %s", err, text)
	}
}

func main() {
	switch {
	case len(os.Args) == 2 && os.Args[1] == "schema":
		fmt.Println(tank)
	case len(os.Args) == 6 && os.Args[1] == "host":
		host(os.Args[2], os.Args[3], os.Args[4], os.Args[5])
	case len(os.Args) == 1:
		provide()
	default:
		fail("unknown arguments: %v", os.Args[1:])
	}
}

const tank = `{"name":"tank","version":"1","protocol":"1","config":{"depot":{"type":"string","path":true},"site":{}},"actions":{
"fill":{"attrs":{"litres":{"type":"number","required":true},"note":{"type":"string","default":"\"quoted\""},"file":{"type":"string"},
"labels":{"type":"map(any)"},"free":{}},"outputs":{"type":"object({level=number,seal=string,got=any})"}},
"drain":{"attrs":{"litres":{"type":"number","required":true},"labels":{"type":"map(any)"}}},
"burst":{"attrs":{"code":{"type":"string"}}}}}`

// provide serves requests until it is told to end. Every line must be exactly what Go writes for the same request.
func provide() {
	lines := bufio.NewReader(os.Stdin)
	for id := int64(1); ; id++ {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			fail("the host left without a shutdown")
		}
		var envelope struct {
			ID     int64
			Method string
			Params json.RawMessage
		}
		decode(line, &envelope)
		var params any = &struct{}{}
		switch envelope.Method {
		case "configure":
			params = &configure{}
		case "execute":
			params = &execute{}
		}
		decode(envelope.Params, params)
		again, err := json.Marshal(request{id, envelope.Method, params})
		// Orchard leaves out these two members; its decoder reads them as the same zero values.
		line = bytes.Replace(line, []byte(`"undo":{"requested":false}`), []byte(`"undo":{}`), 1)
		line = bytes.Replace(line, []byte(`"params":{"config":{}}`), []byte(`"params":{}`), 1)
		if err != nil || !bytes.Equal(append(again, '\n'), line) {
			fail("expected %s\nread     %s", again, line)
		}
		member, answer := "result", any(struct{}{})
		switch given := params.(type) {
		case *execute:
			member, answer = act(given)
		case *configure:
			if len(given.Config) > 0 && !strings.HasPrefix(string(given.Config["depot"]), `"/`) {
				fail("`depot` is a path and should be absolute: %s", line)
			}
		default:
			if envelope.Method == "describe" {
				answer = map[string]any{"schema": json.RawMessage(tank)}
			}
		}
		text, err := json.Marshal(map[string]any{"id": id, member: answer})
		if err != nil {
			fail("%v", err)
		}
		fmt.Println(string(text))
		if envelope.Method == "shutdown" {
			return
		}
	}
}

func act(given *execute) (string, any) {
	switch given.Action {
	case "fill":
		got, _ := json.Marshal(given)
		typed := map[string]any{"value": string(got), "type": "string"}
		result := map[string]any{"outputs": map[string]any{"level": given.Attrs["litres"], "got": typed}}
		if given.Undo != nil {
			attrs := raw{"litres": given.Attrs["litres"]}
			if labels, ok := given.Attrs["labels"]; ok {
				attrs["labels"] = labels
			}
			result["undo"] = call{"drain", attrs}
		}
		return "result", result
	case "drain":
		if given.Undo != nil {
			fail("an undo of an undo is never asked for")
		}
		return "result", struct{}{}
	default:
		var code string
		decode(given.Attrs["code"], &code)
		return "error", failure{Code: code, Message: "it burst"}
	}
}

type peer struct {
	in    *bufio.Reader
	write func(line string)
	id    int64
}

// ask sends one request and expects its reply in the next line.
func (p *peer) ask(method string, params any) (json.RawMessage, *failure) {
	p.id++
	line, err := json.Marshal(request{p.id, method, params})
	if err != nil {
		fail("%v", err)
	}
	return p.answer(string(line))
}

func (p *peer) answer(line string) (json.RawMessage, *failure) {
	p.write(line + "\n")
	text, err := p.in.ReadBytes('\n')
	if err != nil {
		fail("no answer to %s", line)
	}
	var reply struct {
		ID     int64           `json:"id"`
		Result json.RawMessage `json:"result"`
		Error  *failure        `json:"error"`
	}
	decode(text, &reply)
	if reply.ID != p.id || (reply.Result == nil) == (reply.Error == nil) {
		fail("%s is no answer to %s", text, line)
	}
	return reply.Result, reply.Error
}

// host runs one action with both ways of requesting its undo, and undoes it each time.
func host(program, config, action, attrs string) {
	printed, err := exec.Command(program, "schema").Output()
	if err != nil {
		fail("schema: %v", err)
	}
	var known schema
	if err := json.Unmarshal(printed, &known); err != nil {
		fail("schema: %v", err)
	}
	if known.Name == "" || known.Version == "" || known.Protocol != "1" || len(known.Actions) == 0 {
		fail("Orchard does not load this schema: %s", printed)
	}
	process := exec.Command(program)
	process.Stderr = os.Stderr
	stdin, _ := process.StdinPipe()
	stdout, _ := process.StdoutPipe()
	if err := process.Start(); err != nil {
		fail("%v", err)
	}
	p := &peer{in: bufio.NewReader(stdout), write: func(line string) { fmt.Fprint(stdin, line) }}
	described, _ := p.ask("describe", struct{}{})
	var answer struct {
		Schema *schema `json:"schema"`
	}
	if err := json.Unmarshal(described, &answer); err != nil || answer.Schema == nil {
		fail("describe: %v in %s", err, described)
	}
	p.id++
	if _, refused := p.answer(fmt.Sprintf(`{"id":%d,"method":"configure"}`, p.id)); refused == nil || refused.Code != "invalid_request" {
		fail("configure without params should be an invalid_request: %v", refused)
	}
	var values configure
	decode([]byte(config), &values.Config)
	if _, failed := p.ask("configure", values); failed != nil {
		fail("configure: %v", *failed)
	}
	given := execute{Action: action}
	decode([]byte(attrs), &given.Attrs)
	for _, undo := range []*undoRequest{{}, {Requested: true}} {
		given.Undo = undo
		result, failed := p.ask("execute", given)
		if failed != nil {
			fail("%s: %v", action, *failed)
		}
		back := executed(known, action, result)
		if back == nil {
			fail("%s was asked for its undo: %s", action, result)
		}
		result, failed = p.ask("execute", execute{Action: back.Action, Attrs: back.Attrs})
		if failed != nil {
			fail("%s: %v", back.Action, *failed)
		}
		if executed(known, back.Action, result) != nil {
			fail("%s was not asked for its undo: %s", back.Action, result)
		}
	}
	p.id++
	line := fmt.Sprintf(`{"id":%d,"method":"execute","params":{"action":%q,"attrs":%s,"undo":true}}`, p.id, action, attrs)
	if _, refused := p.answer(line); refused == nil || refused.Code != "invalid_request" {
		fail("an undo that is no object should be an invalid_request: %v", refused)
	}
	if _, refused := p.ask("execute", execute{Action: "x_none", Attrs: raw{}}); refused == nil || refused.Code != "unknown_action" {
		fail("an unknown action should be an unknown_action: %v", refused)
	}
	if _, failed := p.ask("shutdown", struct{}{}); failed != nil {
		fail("shutdown: %v", *failed)
	}
	stdin.Close()
	if err := process.Wait(); err != nil {
		fail("exit: %v", err)
	}
	fmt.Println("taken")
}

var member = regexp.MustCompile(`(\w+) *=`)

// executed checks a result against the schema and returns its undo.
func executed(known schema, action string, result json.RawMessage) *call {
	var done struct {
		Outputs raw   `json:"outputs"`
		Undo    *call `json:"undo"`
	}
	decode(result, &done)
	if outputs := known.Actions[action].Outputs; outputs != nil && strings.HasPrefix(outputs.Type, "object(") {
		declared := map[string]bool{}
		for _, found := range member.FindAllStringSubmatch(outputs.Type, -1) {
			declared[found[1]] = true
		}
		for name := range done.Outputs {
			if !declared[name] {
				fail("%s answers %s, which is not declared", action, name)
			}
		}
	}
	if done.Undo != nil {
		back, ok := known.Actions[done.Undo.Action]
		if !ok {
			fail("the undo of %s calls %s, which is not declared", action, done.Undo.Action)
		}
		for name := range done.Undo.Attrs {
			if _, ok := back.Attrs[name]; !ok {
				fail("the undo of %s gives %s to %s, which does not declare it", action, name, done.Undo.Action)
			}
		}
	}
	return done.Undo
}
