// Starts the dashboard that a gateway serves at /_dws/.

import {startDashboard} from "./feed.js";

startDashboard(query => new EventSource("/_dws/events" + query));
