//! The intersection of a listener's hostname with those of a route.

/// The names that both accept, or `None` if there are none. An empty listener name or list accepts every name.
pub(crate) fn intersect(listener: &str, route: &[String]) -> Option<Vec<String>> {
    if route.is_empty() {
        return Some(if listener.is_empty() { Vec::new() } else { vec![listener.to_owned()] });
    }
    let narrower = |name: &String| {
        let name = name.to_ascii_lowercase();
        if covers(listener, &name) { Some(name) } else { covers(&name, listener).then(|| listener.to_owned()) }
    };
    let mut names: Vec<_> = route.iter().filter_map(narrower).collect();
    names.sort();
    names.dedup();
    (!names.is_empty()).then_some(names)
}

/// The other patterns that accept every name that `name` does.
pub(crate) fn wider(name: &str) -> impl Iterator<Item = String> {
    let wildcards = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
    wildcards.chain([String::new()]).filter(move |pattern| pattern != name)
}

/// Whether `pattern` accepts every name that `name` does. A wildcard stands for one label or more.
fn covers(pattern: &str, name: &str) -> bool {
    pattern.is_empty() || pattern == name || pattern.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::intersect;

    #[test]
    fn intersection_is_the_narrower_name() {
        for (listener, route, expected) in [
            ("", "", Some("")),
            ("", "b.io a.io", Some("a.io b.io")),
            ("a.io", "", Some("a.io")),
            ("a.io", "*.io b.io a.io", Some("a.io")),
            ("*.a.io", "x.a.io y.x.a.io a.io xa.io", Some("x.a.io y.x.a.io")),
            ("*.a.io", "*.io", Some("*.a.io")),
            ("*.io", "*.a.io", Some("*.a.io")),
            ("a.io", "*.a.io", None),
            ("*.a.io", "*.b.io", None),
        ] {
            let route: Vec<_> = route.split_whitespace().map(str::to_owned).collect();
            assert_eq!(intersect(listener, &route).map(|names| names.join(" ")).as_deref(), expected, "{route:?}");
        }
    }
}
