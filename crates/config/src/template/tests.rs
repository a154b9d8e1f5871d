use super::*;

fn rendered(template: &str) -> Result<String, String> {
    let address = |interface: &str, address: &str| HostAddress {
        interface: interface.into(),
        address: address.parse().unwrap(),
        prefix: 24,
        is_up: true,
        is_default: interface == "eth0",
    };
    render(template, &[address("lo", "127.0.0.1"), address("eth0", "10.0.0.1"), address("eth1", "10.0.1.1")])
}

#[test]
fn control_flow_and_builtins_follow_go() {
    for (template, expected) in [
        (
            r#"{{ if GetInterfaceIP "tun0" }}{{ GetInterfaceIP "tun0" }}{{ else }}{{ GetPrivateIP }}{{ end }}"#,
            "10.0.0.1",
        ),
        (r#"{{ if GetPublicIP }}a{{ else if GetInterfaceIP "eth1" }}b{{ else }}c{{ end }}"#, "b"),
        (r#"{{ with GetPublicIP }}{{ . }}{{ else with GetInterfaceIP "eth1" }}{{ . }}{{ end }}"#, "10.0.1.1"),
        (r#"{{ range GetPublicInterfaces }}a{{ else }}none{{ end }}"#, "none"),
        (r#"{{ or (GetInterfaceIP "tun0") GetPublicIP GetPrivateIP }}"#, "10.0.0.1"),
        (r#"{{ GetPrivateIP | or GetPublicIP }}"#, "10.0.0.1"),
        (r#"{{ and GetPublicInterfaces (index GetPublicInterfaces 0) | not }}"#, "true"),
        (r#"{{ $ip := GetPublicIP }}{{ if eq $ip "" }}{{ $ip = GetPrivateIP }}{{ end }}{{ $ip }}"#, "10.0.0.1"),
        (r#"{{ $ip := "a" }}{{ if true }}{{ $ip := "b" }}{{ end }}{{ $ip }}"#, "a"),
        (
            r#"{{ if gt (len GetPrivateInterfaces) 1 }}{{ index GetPrivateInterfaces 1 | attr "name" }}{{ end }}"#,
            "eth1",
        ),
        (r#"{{ range $i, $a := GetPrivateInterfaces }}{{ if $i }},{{ end }}{{ $a.Name }}{{ end }}"#, "eth0,eth1"),
        (r#"{{ range . }}{{ if eq .Name "lo" "x" }}{{ continue }}{{ end }}{{ .Name }}{{ break }}{{ end }}"#, "eth0"),
        (r#"{{ (index $ 0).Name }} {{ slice GetAllInterfaces 1 | join "name" "}}" }}"#, "lo eth0}}eth1"),
        (r#"{{ printf "%s:%d" GetPrivateIP 8301 }} {{ print 1 2 "a" 3 }}"#, "10.0.0.1:8301 1 2a3"),
        (r#"{{ GetInterfaceIP (printf "eth%d" 1) }}"#, "10.0.1.1"),
        (r#"{{ GetAllInterfaces | offset -1 | attr "name" -}} {{- /* note */ -}} !"#, "eth1!"),
        (r#"{{ GetInterfaceIP "tun0" }} 127.0.0.1"#, "127.0.0.1"),
        (r#"{{ GetAllInterfaces | include "name" "tun" | attr "address" }}"#, ""),
    ] {
        assert_eq!(rendered(template).as_deref(), Ok(expected), "{template}");
    }
}

#[test]
fn malformed_or_unbounded_template_is_explained() {
    let nested = format!("{{{{ {}1{} }}}}", "(".repeat(40), ")".repeat(40));
    for (template, problem) in [
        ("{{ if true }}", "{{ end }} is missing"),
        ("{{ else }}", "has no if"),
        ("{{ break }}", "inside a range"),
        ("{{ $a = 1 }}", "$a is not defined"),
        (r#"{{ eq 1 "1" }}"#, "can be compared"),
        ("{{ index GetPublicInterfaces 0 }}", "out of range"),
        (r#"{{ printf "%s" }}"#, "one argument for each verb"),
        ("{{ len }}", "arguments for len"),
        ("{{ range . }}{{ .MTU }}{{ end }}", "use attr"),
        ("{{ range 1000000000000 }}{{ end }}", "loops too often"),
        (r#"{{ $a := "a" }}{{ range 64 }}{{ $a = print $a $a }}{{ end }}"#, "too long"),
        (&nested, "nested too deeply"),
        (&"{{ if true }}".repeat(40), "nested too deeply"),
    ] {
        let error = rendered(template).unwrap_err();
        assert!(error.contains(problem), "{template}: {error}");
    }
}
