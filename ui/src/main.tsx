import { render } from "preact";
import { isCallback, SignOnCallback } from "./acl/sign-on";
import { App } from "./app";
import "./style.css";
import "./editor/style.css";
import "./topology/style.css";
import "./traffic/style.css";

render(isCallback() ? <SignOnCallback /> : <App />, document.body);
